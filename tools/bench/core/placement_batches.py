"""The cost of a batch with GPUs, pools, soft taints or rejections, on 1,000 nodes. Part of `bench kernel`."""

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

from raftalloc.core.codec import entries
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import (
    IN,
    MEDIUM,
    Allocate,
    Command,
    CommandEnvelope,
    Constraint,
    Entry,
    OpenSession,
    Origin,
    RegisterNode,
    Release,
    SetQuota,
)
from raftalloc.core.model.records import Outcome
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.state.root import State
from tools.support.choices import RandomSource, SeededRandom
from tools.support.genesis import new_state

NODES: Final = 1_000
BATCH: Final = 1_000
SIMPLE: Final = "simple requests"
_SOFT_TAINTS: Final = "soft taints on half the nodes"


def _request(rng: RandomSource, **amounts: int) -> Allocate:
    agent, cpu = f"a{rng.choice(range(50))}", rng.choice((1000, 2000, 4000))
    demand = tuple(sorted({"cpu": cpu, "memory": 1024, **amounts}.items()))
    return Allocate(agent, "team", "flow", MEDIUM, demand)


CASES: Final[dict[str, Callable[[RandomSource], Allocate]]] = {
    SIMPLE: _request,
    "GPUs": lambda rng: _request(rng, gpu=rng.choice((250, 1000))),
    "a pool and a zone": lambda rng: replace(
        _request(rng),
        constraints=(Constraint("zone", IN, (rng.choice("02468"),)),),
        terms=PlacementSpec("0"),
    ),
    _SOFT_TAINTS: _request,
    "10% over quota": lambda rng: replace(
        _request(rng), agent_type=rng.choice(("poor", *["team"] * 9))
    ),
}


def measure_case(name: str, rounds: int) -> float:
    """Return the lowest CPU time of a request and its release, in microseconds."""
    state, rng = new_state(), SeededRandom(1)
    nodes = [
        RegisterNode(
            f"n{at}",
            provider=False,
            capacity=(("cpu", 64_000), ("gpu", 4_000), ("memory", 262_144)),
            devices=("A100",) * 4,
            static=True,
            attributes=(("pool", str(at % 4)), ("zone", str(at % 10))),
            soft_taints=(("spot", ""),) if name == _SOFT_TAINTS and at % 2 else (),
        )
        for at in range(NODES)
    ]
    quotas = SetQuota("team", "root", ()), SetQuota("poor", "root", (("cpu", 1),))
    setup = [*quotas, *nodes, OpenSession()]
    session, costs = _apply_entry(state, setup, 0)[0][-1].subject, []
    for _ in range(rounds):
        requests = [CASES[name](rng) for _ in range(BATCH)]
        outcomes, granting = _apply_entry(state, requests, session)
        releases = [
            Release(outcome.subject, outcome.token, request.agent_id)
            for outcome, request in zip(outcomes, requests, strict=True)
            if outcome.token
        ]
        costs.append(granting + _apply_entry(state, releases, session)[1])
    return min(costs) / BATCH * 1e6


def _apply_entry(
    state: State, commands: Sequence[Command], session: int
) -> tuple[Sequence[Outcome], float]:
    """Return an entry's outcomes, and the CPU time from its bytes to those of its events."""
    envelopes = [
        CommandEnvelope(command, Origin("bench", session, session and sequence))
        for sequence, command in enumerate(commands, state.index * BATCH)
    ]
    data = entries.encode_entry(Entry(1, "bench", envelopes))
    began = time.process_time()
    applied = apply(state, entries.decode_entry(data), state.index + 1)
    entries.encode_events(applied.events)
    return applied.outcomes, time.process_time() - began
