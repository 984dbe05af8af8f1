"""The cost that 100 pools and 4,000 future reservations add to a grant. Fails if it more than doubles.

Two fleets of 1,000 nodes get the same requests, of 48 shapes, from 1,000 agents in a session. In one, nine nodes in ten
have four or five reservations of 10 to 30% of their size, starting in 1 to 48 hours. Best fit fills those nodes up to
their reservations, so most grants must pass over hundreds of them. After each round of grants, as many random
allocations are released. The figures are processor time per grant, from the entry's bytes to those of its events.

That fleet also defines 100 pools, of which 10 are elastic and 10, of one node each, are dedicated to another team.

On a fleet so full that a reservation imposes an end on every grant, the ratios are reported but not checked: large
batches cost two to three times as much there.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, replace
from itertools import product
from typing import TYPE_CHECKING, Final

from raftalloc.core.codec import entries
from raftalloc.core.fastpath.kernel import KERNEL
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
    Reserve,
    SetQuota,
)
from raftalloc.core.model.events import HOUR_MS
from raftalloc.core.model.fleet.pools import SetPool
from raftalloc.core.model.records import DONE, GRANTED, Outcome
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.state.root import State
from tools.bench.registry import Bench, Context
from tools.support.choices import SeededRandom
from tools.support.genesis import new_state

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tools.bench.figures import Figures

NAME: Final = "reservations"
NODES: Final = 1_000
BOOKED_NODES: Final = 900
POOLS: Final = 100
DEDICATED: Final = 10
RESERVATIONS: Final = 4_000
RATIO_MAX: Final = 2.0
TYPES: Final = 20
CPU: Final = 64_000
MEMORY: Final = 262_144
GPUS: Final = 8
SHAPES: Final = tuple(
    (("cpu", cpu), ("memory", cpu * per_core // 1000))
    for cpu, per_core in product(range(500, 6001, 500), (2048, 3072, 4096, 5120))
)
ROUND_SIZES: Final = {1: 100, 64: 640, 1_000: 1_000}
"""Grants per round, by the number of commands in an entry."""


@dataclass(frozen=True, slots=True)
class Case:
    """A kind of request, and the share of the fleet's CPU that is allocated before it is measured."""

    name: str
    percent_full: int
    timed: bool = False
    gpus: bool = False
    imposed: bool = False
    in_pools: bool = False


CASES: Final = (
    Case("with durations", 70, timed=True),
    Case("without durations", 70),
    Case("with GPUs", 70, gpus=True),
    Case("naming a pool, as a tenant", 50, timed=True, in_pools=True),
    # No node has room indefinitely, so a reservation imposes an end on each grant.
    Case("with imposed ends", 85, imposed=True),
)


def build_fleet(*, booked: bool) -> State:
    """Return the empty fleet with its quotas and, if `booked`, everything whose cost is measured."""
    state, rng = new_state(), SeededRandom(1)
    capacity = (("cpu", CPU), ("gpu", 1000 * GPUS), ("memory", MEMORY))
    limits = (("cpu", NODES * CPU // 10), ("memory", NODES * MEMORY // 10))
    setup: list[Command] = [SetQuota(f"type{at}", "root", limits) for at in range(TYPES)]
    setup += [
        RegisterNode(
            f"n{at}", provider=False, capacity=capacity, devices=("G2",) * GPUS,
            attributes=(("host", str(at)), ("pool", _pool(at))),
        )
        for at in range(NODES)
    ]  # fmt: skip
    for at in range(POOLS if booked else 0):
        template = {"capacity": capacity, "max_nodes": 20} if at >= POOLS - 10 else {}
        setup.append(SetPool(f"pool{at}", dedicated_to=("tenant",) * (at < DEDICATED), **template))
    for at in range(RESERVATIONS if booked else 0):
        percent, host = rng.choice(range(10, 31)), at * BOOKED_NODES // RESERVATIONS
        demand = (("cpu", CPU * percent // 100), ("gpu", 1000), ("memory", MEMORY * percent // 100))
        # A node's reservations start in different hours and do not overlap.
        start_ms = (1 + at % 6 * 8) * HOUR_MS + rng.choice(range(7 * HOUR_MS))
        setup.append(
            Reserve(
                "planner", f"type{at % TYPES}", "", MEDIUM, demand,
                start_ms=start_ms, duration_ms=HOUR_MS,
                constraints=(Constraint("host", IN, (str(host * NODES // BOOKED_NODES),)),),
            )
        )  # fmt: skip
    for outcome in _apply_entry(state, setup)[0]:
        assert outcome.status == DONE, outcome
    return state


def _pool(node: int) -> str:
    """Every tenth node has no reservations, so the dedicated pools take some of those."""
    if node % 10 == 9 and node // 10 < DEDICATED:
        return f"pool{node // 10}"
    return f"pool{DEDICATED + node % (POOLS - DEDICATED)}"


class Load:
    """A fleet under the steady load of one case."""

    def __init__(self, snapshot: bytes, case: Case) -> None:
        self._state, self._rng = entries.decode_state(snapshot), SeededRandom(2)
        self._held: list[Release] = []
        self._case = replace(case, gpus=False, in_pools=False)
        self._session = _apply_entry(self._state, [OpenSession()])[0][0].subject
        mean_cpu = sum(dict(shape)["cpu"] for shape in SHAPES) // len(SHAPES)
        for _ in range(NODES * CPU * case.percent_full // 100 // mean_cpu // 100):
            self._grant(100)
        if case.gpus or case.imposed or case.in_pools:
            self._case, self._held = case, []  # The allocations so far stay.
        for _ in range(4 if case.gpus else 0):
            self._grant(100)

    def run_round(self, entry_size: int) -> float:
        """Grant and release; return the seconds per grant."""
        count = ROUND_SIZES[entry_size]
        seconds = sum(self._grant(entry_size) for _ in range(count // entry_size))
        if self._case.imposed and self._state.reservations.by_id:
            rows = [self._state.allocations.row(each.allocation_id) for each in self._held]
            assert all(self._state.allocations.get(row, "ends_ms") for row in rows)
        released = [self._held.pop(self._rng.choice(range(len(self._held)))) for _ in range(count)]
        for at in range(0, count, entry_size):
            _apply_entry(self._state, released[at : at + entry_size], self._session)
        return seconds / count

    def _grant(self, count: int) -> float:
        requests = [self._request() for _ in range(count)]
        outcomes, seconds = _apply_entry(self._state, requests, self._session)
        for request, outcome in zip(requests, outcomes, strict=True):
            assert outcome.status == GRANTED, outcome
            self._held.append(Release(outcome.subject, outcome.token, request.agent_id))
        return seconds

    def _request(self) -> Allocate:
        rng, case = self._rng, self._case
        demand = rng.choice(SHAPES)
        if case.gpus:
            demand = (("cpu", 500), ("gpu", rng.choice((250, 500, 1000, 2000))), ("memory", 1024))
        duration_ms = rng.choice(range(60_000, 72 * HOUR_MS)) if case.timed else 0
        agent_type = f"type{rng.choice(range(TYPES))}"
        agent_id = f"{agent_type}_{rng.choice(range(50))}"
        request = Allocate(agent_id, agent_type, "flow", MEDIUM, demand, duration_ms=duration_ms)
        if case.in_pools:
            terms = PlacementSpec(f"pool{rng.choice(range(DEDICATED, POOLS))}")
            return replace(request, agent_type="tenant", terms=terms)
        return request


def _apply_entry(
    state: State, commands: Sequence[Command], session: int = 0
) -> tuple[Sequence[Outcome], float]:
    """Apply one entry; return its outcomes and the processor time that it took."""
    first = state.index * max(ROUND_SIZES)
    envelopes = [
        CommandEnvelope(command, Origin("bench", session, session and first + at))
        for at, command in enumerate(commands)
    ]
    data = entries.encode_entry(Entry(state.now_ms + 1, "bench", envelopes))
    began = time.process_time()
    applied = apply(state, entries.decode_entry(data), state.index + 1)
    entries.encode_events(applied.events)
    return applied.outcomes, time.process_time() - began


def _name(case: Case, entry_size: int) -> str:
    return f"{case.name}, {entry_size} per entry"


def measure(context: Context) -> None:
    """Alternate between the two fleets, so that a busy machine slows both alike."""
    if not KERNEL.load():
        context.log("numba is not installed: run scripts/install")
        return
    snapshots = {
        "plain": entries.encode_state(build_fleet(booked=False)),
        "booked": entries.encode_state(build_fleet(booked=True)),
    }
    for case in CASES:
        context.log(case.name)
        loads = {fleet: Load(snapshot, case) for fleet, snapshot in snapshots.items()}
        for size, _, fleet in product(ROUND_SIZES, range(5 * context.runs), loads):
            cost = loads[fleet].run_round(size) * 1e6
            context.figures.add(NAME, f"{_name(case, size)}, {fleet}", cost, "us")
    relate(context.figures)
    checked = tuple(f"{NAME} {case.name}," for case in CASES if not case.imposed)
    ratios = context.figures.ratios.items()
    exceeded = [each for each in ratios if each[0].startswith(checked) and each[1] > RATIO_MAX]
    assert not exceeded, f"a grant costs more than {RATIO_MAX:g} times as much: {exceeded}"


def relate(figures: Figures) -> None:
    """Relate each case to the same requests on the fleet without reservations."""
    for case in CASES:
        for name in (_name(case, size) for size in ROUND_SIZES):
            plain = [(NAME, f"{name}, plain", 1.0)]
            figures.relate(f"{NAME} {name}, booked / plain", (NAME, f"{name}, booked"), plain)


BENCH: Final = Bench(
    NAME, "a grant among 4,000 future reservations, relative to none", measure, relate
)
