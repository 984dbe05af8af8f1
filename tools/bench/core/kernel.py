"""The cost to a replica of a batch of simple requests, by stage, against single requests.

`decision` is the compiled loop alone: the best of all nodes, with the quota check. `decode`, `fold`
and `encode` are the other stages of an entry of 1,000: bytes to columns, the state update, and
events to bytes. Nodes have eight resource kinds, and many are too small for most requests. Each
request asks for two or three kinds, in a session. Figures are CPU time per allocation and per
release.
"""

import time
from collections.abc import Callable
from typing import Any, Final, cast

from raftalloc.core.codec import entries
from raftalloc.core.fastpath.kernel import KERNEL, KernelFunction
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import (
    MEDIUM,
    Allocate,
    CommandEnvelope,
    Entry,
    OpenSession,
    Origin,
    RegisterNode,
    Release,
    SetQuota,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.records import DONE, GRANTED
from raftalloc.core.state.root import State
from tools.bench.core import placement_batches
from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.support.choices import SeededRandom
from tools.support.genesis import new_state

NAME: Final = "kernel"
BATCH: Final = 1_000
FLEETS: Final = (1_000, 10_000, 100_000)
KINDS: Final = ("cache", "cpu", "disk", "disk.hdd", "disk.nvme", "disk.ssd", "memory", "network")
TYPES: Final = 20


class StageTimer:
    """Accumulates CPU time by stage."""

    def __init__(self, figures: Figures, label: str) -> None:
        """`label` names the operation and the fleet size."""
        self._figures = figures
        self._label = label
        self.in_kernel = 0.0

    def timed(self, part: str, run: Callable[[], Any]) -> Any:
        """Time a stage, counting the kernel's share separately."""
        self.in_kernel = 0.0
        start = time.process_time()
        result = run()
        elapsed = time.process_time() - start
        self._figures.add(
            NAME, f"{self._label}, {part}", (elapsed - self.in_kernel) / BATCH * 1e6, "us"
        )
        if self.in_kernel:
            self._figures.add(NAME, f"{self._label}, decision", self.in_kernel / BATCH * 1e6, "us")
        return result


def measure(context: Context) -> None:
    """Measure each fleet with batches, and the smallest also with single requests."""
    if not KERNEL.load():
        context.log("numba is not installed: run scripts/install")
        return
    for nodes in FLEETS[:2] if context.quick else FLEETS:
        context.log(f"{nodes} nodes")
        state, session = build_state(nodes)
        _round(state, session, Figures(), nodes)  # compiles, and grows the tables
        for _ in range(max(3, context.runs)):
            _round(state, session, context.figures, nodes)
        if nodes == FLEETS[0]:
            compiled, KERNEL.run = KERNEL.run, None
            _round(state, session, context.figures, nodes, " one by one")
            KERNEL.run = compiled
    for name in placement_batches.CASES:
        cost = placement_batches.measure_case(name, 2 if context.quick else 5)
        context.figures.add(NAME, name, cost, "us")


def build_state(nodes: int) -> tuple[State, int]:
    """Create a fleet of mixed sizes, with quotas and a session."""
    state, rng = new_state(), SeededRandom(nodes)
    registered = []
    for at in range(nodes):
        size = rng.choice((1, 2, 4, 16, 64))
        capacity = tuple((kind, size * rng.choice((700, 1000, 1024))) for kind in KINDS)
        registered.append(
            CommandEnvelope(RegisterNode(f"node-{at}", provider=False, capacity=capacity))
        )
    limits = (("cpu", 1 << 50), ("memory", 1 << 50))
    quotas = [CommandEnvelope(SetQuota(f"type{at}", "root", limits)) for at in range(TYPES)]
    apply(state, Entry(1, "bench", registered), state.index + 1)
    applied = apply(
        state,
        Entry(1, "bench", [*quotas, CommandEnvelope(OpenSession(), Origin("bench"))]),
        state.index + 1,
    )
    return state, applied.outcomes[-1].subject


def _round(state: State, session: int, figures: Figures, nodes: int, suffix: str = "") -> None:
    """Apply a batch of allocations, then a batch that releases them."""
    rng, first = SeededRandom(state.index), state.index * BATCH
    envelopes, agents = [], []
    for at in range(BATCH):
        kind = rng.choice(range(TYPES))
        agents.append(f"type{kind}_{rng.choice(range(50))}")
        command = Allocate(
            agents[-1], f"type{kind}", f"flow{at % 30}", MEDIUM, _demand(rng),
            duration_ms=3_600_000, lease_ttl_ms=60_000,
        )  # fmt: skip
        envelopes.append(CommandEnvelope(command, Origin("bench", session, first + at)))
    outcomes = _entry(state, envelopes, StageTimer(figures, f"allocation{suffix}, {nodes} nodes"))
    assert all(outcome.status == GRANTED for outcome in outcomes), outcomes[0]
    releases = [
        CommandEnvelope(
            Release(outcome.subject, outcome.token, agent),
            Origin("bench", session, first + BATCH + at),
        )
        for at, (outcome, agent) in enumerate(zip(outcomes, agents, strict=True))
    ]
    outcomes = _entry(state, releases, StageTimer(figures, f"release{suffix}, {nodes} nodes"))
    assert all(outcome.status == DONE for outcome in outcomes)


def _demand(rng: SeededRandom) -> Vector:
    kinds = rng.choice((("cpu", "memory"), ("cpu", "disk", "memory"), ("cpu", "memory", "network")))
    return tuple((kind, 1000 * rng.choice((1, 1, 2, 4))) for kind in kinds)


def _entry(state: State, envelopes: list[CommandEnvelope], timer: StageTimer) -> Any:
    """Decode and apply an entry, and encode its events."""
    data, compiled = entries.encode_entry(Entry(2, "bench", envelopes)), KERNEL.run
    KERNEL.run = _measured(compiled, timer) if compiled is not None else None
    try:
        entry = timer.timed("decode", lambda: entries.decode_entry(data))
        applied = timer.timed("fold", lambda: apply(state, entry, state.index + 1))
        timer.timed("encode", lambda: entries.encode_events(applied.events))
    finally:
        KERNEL.run = compiled
    return applied.outcomes


def _measured(run: KernelFunction, timer: StageTimer) -> KernelFunction:
    def measured(*arrays: Any) -> tuple[int, int, int]:
        start = time.process_time()
        result = run(*arrays)
        timer.in_kernel += time.process_time() - start
        return result

    return cast("KernelFunction", measured)


def relate(figures: Figures) -> None:
    """Compare batches with single requests."""
    nodes = FLEETS[0]
    for label in ("allocation", "release"):
        parts = [
            (NAME, f"{label}, {nodes} nodes, {part}", 1.0)
            for part in ("decode", "decision", "fold", "encode")
        ]
        alone = (NAME, f"{label} one by one, {nodes} nodes, fold")
        figures.relate(f"{label} one by one / in a batch", alone, parts)
    simple = placement_batches.SIMPLE
    for name in placement_batches.CASES:
        if name != simple:
            figures.relate(f"{name} / {simple}", (NAME, name), [(NAME, simple, 1.0)])


BENCH: Final = Bench(
    NAME, "a batch of simple requests by stage: decode, decision, fold, encode", measure, relate
)
