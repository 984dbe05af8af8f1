"""The vectorized victim search of rules 1 matches brute force, and searches few nodes."""

from itertools import combinations

import pytest

from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import (
    HIGH,
    LOW,
    MEDIUM,
    Allocate,
    Command,
    CommandEnvelope,
    Entry,
    Origin,
    RegisterNode,
    SetQueue,
)
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import choose_devices
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.preemption.rules1.priority import find_plan
from raftalloc.core.preemption.victims import EXACT_MAX, VictimSearch
from raftalloc.core.scheduler.feasibility import compile_request
from raftalloc.core.state.root import State
from tests.marks import campaign
from tools.support.choices import RandomSource, SeededRandom

NODES = 6


def request(priority: int, **demand: int) -> Allocate:
    return Allocate("a", "t", "", priority, tuple(sorted(demand.items())))


def crowded_state(rng: RandomSource) -> State:
    """Return varied nodes, full of small allocations that started at different times."""
    state = State.genesis()
    nodes = []
    for at in range(NODES):
        gpus = rng.choice([0, 2, 4])
        capacity = (("cpu", 8000), ("gpu", 1000 * gpus), ("memory", 8192))
        kept = tuple(pair for pair in capacity if pair[1])
        nodes.append(RegisterNode(f"n{at}", False, kept, ("T4",) * gpus, static=True))
    apply(state, Entry(1, "test", tuple(map(CommandEnvelope, nodes))), 1)
    for at in range(rng.choice([20, 60, 150])):
        demand = {"cpu": rng.choice([200, 500, 1000, 2000])}
        if rng.choice((False, True)):
            demand["memory"] = rng.choice([128, 512, 1024])
        if rng.choice((False, True)):
            demand["gpu"] = rng.choice([300, 500, 1000])
        small = request(rng.choice([LOW, MEDIUM]), **demand)
        apply(state, Entry(1 + at // 4, "test", (CommandEnvelope(small),)), state.index + 1)
    return state


def candidates_by_node(state: State) -> dict[int, list[int]]:
    leases = state.allocations
    rows: dict[int, list[int]] = {}
    for row in leases.rows.values():
        rows.setdefault(leases.get(row, "node"), []).append(row)
    for found in rows.values():
        found.sort(
            key=lambda row: (
                leases.get(row, "priority"),
                -leases.get(row, "granted_ms"),
                -leases.get(row, "id"),
            )
        )
    return dict(sorted(rows.items()))


def fits(state: State, submit: Demand, node: int, victims: tuple[int, ...]) -> bool:
    free, devices = state.fleet.matrix.free[node].copy(), state.fleet.device_free[node].copy()
    for row in victims:
        for kind, amount, _ in state.allocations.parts(row):
            free[kind] += amount
        for device in state.allocations.devices(row):
            devices[device] += state.allocations.get(row, "device_amount")
    enough = all(free[column] >= amount for column, amount in submit.node_parts)
    models = state.fleet.model_mask(submit.models)[node]
    return enough and (not submit.gpu or choose_devices(devices, models, submit.gpu) is not None)


def cost(state: State, node: int, victims: tuple[int, ...]) -> tuple[int, ...]:
    priorities = [state.allocations.get(row, "priority") for row in victims]
    highest = max(priorities)
    of_highest = [row for row in victims if state.allocations.get(row, "priority") == highest]
    latest = min(state.allocations.get(row, "granted_ms") for row in of_highest)
    return highest, len(victims), sum(priorities), -latest, state.fleet.serials[node]


def cheapest_victims(
    state: State, submit: Demand, node: int, rows: list[int]
) -> tuple[int, ...] | None:
    if not fits(state, submit, node, tuple(rows)):
        return None
    if len(rows) <= EXACT_MAX:
        sizes = range(1, len(rows) + 1)
        sets = [chosen for size in sizes for chosen in combinations(rows, size)]
        return min(
            (chosen for chosen in sets if fits(state, submit, node, chosen)),
            key=lambda chosen: cost(state, node, chosen),
        )
    taken: list[int] = []
    for row in rows:
        taken.append(row)
        if fits(state, submit, node, tuple(taken)):
            break
    for row in reversed(taken[:-1]):
        without = tuple(each for each in taken if each != row)
        taken = list(without) if fits(state, submit, node, without) else taken
    return tuple(taken)


@pytest.mark.parametrize("seed", range(campaign(short=3, long=16)))
def test_victim_sets_match_brute_force(seed: int):
    rng = SeededRandom(seed)
    state = crowded_state(rng)
    for _ in range(4):
        demand = {"cpu": rng.choice([500, 2000, 5000, 7000])}
        if rng.choice((False, True)):
            demand["gpu"] = rng.choice([400, 1000, 2000])
        if rng.choice((False, True)):
            demand["memory"] = rng.choice([1024, 4096])
        queued = to_queued(state, request(HIGH, **demand), Origin("local"))
        submit, offered = compile_request(state, queued), candidates_by_node(state)
        assert isinstance(submit, Demand)
        found = {
            node: cheapest_victims(state, submit, node, rows) for node, rows in offered.items()
        }
        for node, victims in found.items():
            alone = VictimSearch(state, FreeCapacity(state), submit).best({node: offered[node]})
            assert (alone and alone.victims) == victims
        costs = {node: cost(state, node, v) for node, v in found.items() if v is not None}
        best = VictimSearch(state, FreeCapacity(state), submit).best(offered)
        assert (best and best.row) == min(costs, key=costs.get, default=None)


def test_each_extra_gang_member_searches_one_node_again(monkeypatch):
    searches: list[VictimSearch] = []
    begin = VictimSearch.__init__

    def counted(search, *given):
        begin(search, *given)
        searches.append(search)

    monkeypatch.setattr(VictimSearch, "__init__", counted)
    state = State.genesis()
    commands: list[Command] = [SetQueue(per_hour=0)]
    commands += [RegisterNode(f"n{at}", False, (("cpu", 8000),), static=True) for at in range(30)]
    commands += [request(LOW, cpu=1000)] * 240
    apply(state, Entry(1, "test", tuple(map(CommandEnvelope, commands))), 1)
    apply(state, Entry(3_600_000, "test", ()), 2)
    gang = Allocate("a", "t", "", HIGH, (("cpu", 3000),), count=8, gang=True)
    plan = find_plan(state, to_queued(state, gang, Origin("local")))
    assert plan is not None
    assert len(plan.victims) == 8 * 3
    assert [search.searched for search in searches] == [30 + 7]
