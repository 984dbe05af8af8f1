"""The CPU time of a quota tree of depth 6, for requests with two resource kinds.

`charge` updates all ancestors of a leaf and reverts that. `charge, summed up` is one of 1,000
charges that are first summed by leaf. `allowed` checks every rule from the leaf up. Each is
measured with plain limits, with a guarantee on every node of which half is lent, and with usage
history. `grant` is an allocation and its release on 100 nodes, also without quotas.

`kernel` is the time of the compiled loop with and without the tree, per request in a
batch of 1,000. `batch` is a grant and its release among 1,000 from 100 agents, also with a
per-agent limit or a budget. `idle entry` is an entry and the search for the next deadline, with and
without 100 adjustment rules, when none is due.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from itertools import count
from math import inf
from typing import Any, Final, cast

import numpy as np

from raftalloc.core.codec import entries
from raftalloc.core.fastpath import kernel_arrays
from raftalloc.core.fastpath.kernel import KERNEL, KernelFunction
from raftalloc.core.machine import ApplyResult, apply, next_due_ms
from raftalloc.core.model.commands import (
    MEDIUM,
    PRIORITY_WITH_FAIR_TREE,
    Allocate,
    ApplyQuotas,
    Command,
    CommandEnvelope,
    Entry,
    RegisterNode,
    Release,
    SetQueue,
    Tick,
)
from raftalloc.core.model.quotas.adjustments import FLEET, LIMIT, OLDEST_WAIT, Adjustment, Condition
from raftalloc.core.model.quotas.quota_spec import Budget, QuotaNode, QuotaSpec
from raftalloc.core.quota import checks
from raftalloc.core.state.quotas.usage_history import DEFAULT_HALF_LIFE_MS
from raftalloc.core.state.root import State
from tools.bench.figures import Figures
from tools.bench.registry import Bench, Context
from tools.support.genesis import new_state

NAME: Final = "quota"
LEVELS: Final = ("org", "division", "team", "project", "bench")
"""The levels below the root, for six in all."""
BATCH: Final = 1_000
ROUNDS: Final = 50
RULES: Final = 100
DEMAND: Final = (("cpu", 1000), ("memory", 1024))
LARGE_LIMITS: Final = (("cpu", 1 << 40), ("memory", 1 << 40))
HALF: Final = (("cpu", 1 << 39), ("memory", 1 << 39))
LENDS: Final = QuotaSpec(nominal=LARGE_LIMITS, borrowing=HALF, lending=HALF)
METERS: Final = {
    "limits": QuotaSpec(),
    "per agent": QuotaSpec(agent_limits=HALF),
    "budget": QuotaSpec(budgets=(Budget("cpu", 1 << 40),)),
}


def measure(context: Context) -> None:
    """Measure each type of tree."""
    if not KERNEL.load():
        context.log("numba is not installed, so batches use the slow path")
    times = 2_000 if context.quick else 20_000
    for _ in range(context.runs):
        for name in ("none", "limits", "lent", "history"):
            context.log(f"quota tree: {name}")
            _measure_tree(context.figures, name, times)
        for name, allowance in METERS.items():
            context.figures.add(
                NAME, f"batch, {name}", _in_batches(allowance, times // 2_000), "us"
            )
        context.log(f"{RULES} rules that adjust quotas")
        for rules in (0, RULES):
            context.figures.add(
                NAME, f"idle entry, {rules} rules", _ticks(rules, times // 20), "us"
            )


def _measure_tree(figures: Figures, name: str, times: int) -> None:
    state = _build_state(name)
    _grants(state, 1)
    quotas = state.quotas
    row = quotas.row("bench")
    columns = [(state.kinds.column(kind), amount) for kind, amount in DEMAND]
    charge = checks.Charge("bench", "bench_1", tuple(columns), 1, 0)

    def charges() -> None:
        for _ in range(times // 2):
            for sign in (+1, -1):
                for column, amount in columns:
                    quotas.change(row, column, used=sign * amount)

    def summed() -> None:
        for sign in (+1, -1):
            for _ in range(times // 2000):
                sums: dict[tuple[int, int], int] = {}
                for _ in range(1000):
                    for column, amount in columns:
                        sums[row, column] = sums.get((row, column), 0) + sign * amount
                for (leaf, column), amount in sums.items():
                    quotas.change(leaf, column, used=amount)

    def check_rules() -> None:
        for _ in range(times):
            assert next(checks.find_shortfalls(state, charge), None) is None

    def grants() -> None:
        _grants(state, times // 10)

    for label, run, per in (
        ("charge", charges, times),
        ("charge, summed up", summed, times),
        ("allowed", check_rules, times),
    ):
        if name != "none":
            figures.add(NAME, f"{label}, {name}", _micros(run) / per, "us")
    figures.add(NAME, f"grant and release, {name}", _micros(grants) / (times // 10), "us")
    if KERNEL.run is not None and name in ("limits", "lent"):
        for which, micros in _kernel_times(state, KERNEL.run).items():
            figures.add(NAME, f"kernel {which} the tree, {name}", micros, "us")


def _kernel_times(state: State, compiled: KernelFunction) -> dict[str, float]:
    """Return the best microseconds per request, with and without the tree."""
    best = {"with": inf, "without": inf}

    def compared(
        batch: kernel_arrays.KernelInput,
        output: kernel_arrays.KernelOutput,
        live: kernel_arrays.AllocationArrays,
        counters: kernel_arrays.Counters,
        *others: Any,
    ) -> tuple[int, int, int]:
        no_quotas, places = np.full_like(batch.quotas, -1), np.arange(BATCH)
        release_output = kernel_arrays.allocate_output(0, 0, BATCH)
        releases = batch._replace(
            is_release=~batch.is_release,
            allocation_ids=counters.next_id + places,
            tokens=counters.token + places,
            agents=np.zeros_like(places),  # The kernel does not store names.
            principals=np.zeros_like(places),
        )
        for _ in range(ROUNDS):
            for which, quotas in (("with", batch.quotas), ("without", no_quotas)):
                charged = batch._replace(quotas=quotas)
                start = time.process_time()
                done, free, high = compiled(charged, output, live, counters, *others)
                best[which] = min(best[which], time.process_time() - start)
                assert done == len(batch.is_release), "not all were granted"
                live = live._replace(free_count=free, high_water=high)
                done, free, high = compiled(releases, release_output, live, counters, *others)
                assert done == len(batch.is_release), "not all were released"
                live = live._replace(free_count=free, high_water=high)
        return compiled(batch, output, live, counters, *others)

    batch = [CommandEnvelope(Allocate("bench_1", "bench", "", MEDIUM, DEMAND))] * BATCH
    entry = entries.decode_entry(entries.encode_entry(Entry(1, "bench", batch)))
    KERNEL.run = cast("KernelFunction", compared)
    try:
        apply(state, entry, state.index + 1)
    finally:
        KERNEL.run = compiled
    assert best["without"] < inf, "the batch missed the fast path"
    return {which: seconds / BATCH * 1e6 for which, seconds in best.items()}


def _in_batches(allowance: QuotaSpec, times: int) -> float:
    """Return the microseconds per grant and release when the team has these rules."""
    state, spent = _build_state("limits"), list[float]()

    def enter(commands: Sequence[Command]) -> ApplyResult:
        entry = entries.decode_entry(
            entries.encode_entry(Entry(1, "bench", list(map(CommandEnvelope, commands))))
        )
        start = time.process_time()
        applied = apply(state, entry, state.index + 1)
        spent.append(time.process_time() - start)
        return applied

    enter([ApplyQuotas((QuotaNode("team", "division", LARGE_LIMITS, allowance=allowance),))])
    agents = [f"bench_{row % 100}" for row in range(BATCH)]
    for _ in range(times):
        held = enter([Allocate(agent, "bench", "", MEDIUM, DEMAND) for agent in agents]).outcomes
        assert state.live_count() == BATCH, "not all were granted"
        enter(
            [
                Release(each.subject, each.token, agent)
                for each, agent in zip(held, agents, strict=True)
            ]
        )
    return sum(spent[1:]) / times / BATCH * 1e6


def _ticks(rules: int, times: int) -> float:
    """Return the microseconds per entry and deadline search when some quotas have a rule."""
    state = _build_state("none")
    conditions = Condition(OLDEST_WAIT, 3_600_000), Condition(FLEET, 700, below=True)
    busy = Adjustment("busy", conditions, LIMIT, 200, share=True)
    definitions = [
        QuotaNode(f"q{at}", "root", LARGE_LIMITS, allowance=QuotaSpec(adjustments=(busy,)))
        for at in range(rules)
    ]
    apply(
        state,
        Entry(1, "bench", (CommandEnvelope(ApplyQuotas(tuple(definitions))),)),
        state.index + 1,
    )

    def ticks() -> None:
        for _ in range(times):
            apply(state, Entry(1, "bench", (CommandEnvelope(Tick()),)), state.index + 1)
            next_due_ms(state)

    return _micros(ticks) / times


def _micros(run: Callable[[], None]) -> float:
    start = time.process_time()
    run()
    return (time.process_time() - start) * 1e6


def _build_state(name: str) -> State:
    state = new_state()
    capacity = (("cpu", 64_000), ("memory", 262_144))
    nodes = [RegisterNode(f"n{at}", provider=False, capacity=capacity) for at in range(100)]
    apply(state, Entry(1, "bench", tuple(map(CommandEnvelope, nodes))), state.index + 1)
    lent = QuotaNode("", "", allowance=LENDS)
    rule = lent if name == "lent" else QuotaNode("", "", LARGE_LIMITS)
    parent, tree = "root", []
    for level in LEVELS if name != "none" else ():
        tree.append(QuotaNode(level, parent, rule.limits, allowance=rule.allowance))
        parent = level
    if name == "lent":
        tree.append(QuotaNode("root", "", allowance=QuotaSpec(nominal=LARGE_LIMITS)))
    apply(state, Entry(1, "bench", (CommandEnvelope(ApplyQuotas(tuple(tree))),)), state.index + 1)
    if name == "history":
        enable_history = SetQueue(order=PRIORITY_WITH_FAIR_TREE, half_life_ms=DEFAULT_HALF_LIFE_MS)
        apply(state, Entry(1, "bench", (CommandEnvelope(enable_history),)), state.index + 1)
    return state


def _grants(state: State, times: int) -> None:
    for index in count(state.index + 1, 2):
        if times <= 0:
            return
        times -= 1
        request = Allocate("bench_1", "bench", "", MEDIUM, DEMAND)
        granted = apply(state, Entry(1, "bench", (CommandEnvelope(request),)), index).outcomes[0]
        release = Release(granted.subject, granted.token, "bench_1")
        apply(state, Entry(1, "bench", (CommandEnvelope(release),)), index + 1)


def relate(figures: Figures) -> None:
    """Compute the cost that guarantees add to a grant."""
    without = (NAME, "grant and release, none", 1.0)
    for name in ("limits", "lent", "history"):
        figures.relate(
            f"grant with {name} / without quotas", (NAME, f"grant and release, {name}"), [without]
        )


BENCH: Final = Bench(NAME, "checking and charging a quota tree of depth 6", measure, relate)
