"""Placement policies match the reference model, and behave as intended on small examples."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Command, CommandEnvelope, Entry
from raftalloc.core.model.events import Granted, WorkloadSet
from raftalloc.core.model.scheduling.placement_spec import TypicalDemand
from raftalloc.core.placement.fragmentation import FragmentationModel
from tests.core.oracle.reference import Request, World
from tests.core.placement.strategies import COMBINED, demands, nodes
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness, new_state
from tests.marks import campaign

pytestmark = pytest.mark.slow


@given(
    st.lists(nodes, min_size=1, max_size=5),
    st.lists(st.tuples(demands, st.sampled_from([*commands.POLICIES, 0])), min_size=1, max_size=12),
)
@settings(max_examples=campaign(short=60, long=240))
def test_every_policy_and_combination_places_as_the_reference_does(fleet, requests):
    state, world = new_state(), World()
    first = [node(f"n{row}", **settings) for row, settings in enumerate(fleet)]
    blocks: list[list[Command]] = [[*first]]
    for settings_of, policy in requests:
        terms = {"policy": policy} if policy else {"terms": COMBINED}
        blocks.append([allocate("a", **settings_of, **terms)])
    for index, block in enumerate(blocks, 1):
        applied = apply(state, Entry(1000, "r1", tuple(map(CommandEnvelope, block))), index)
        for record in applied.events:
            event = record.event
            if isinstance(event, Granted):
                command = block[0]
                assert isinstance(command, commands.Allocate)
                place = world.place(Request.of(command), 0)
                assert place == (event.node_id, event.suppliers, event.devices)
            world.apply(event)


@pytest.mark.parametrize(
    ("policy", "chosen"),
    [
        (commands.BEST_FIT, "even"),
        (commands.WORST_FIT, "idle"),
        (commands.FIRST_FIT, "cpu_heavy"),
        (commands.BALANCED, "memory_heavy"),
        (commands.SPREAD, "idle"),
        (commands.LEAST_WASTE, "memory_heavy"),
    ],
)
def test_each_policy_chooses_its_intended_node(policy, chosen):
    """Three nodes are in use and one is idle. The request needs only CPU."""
    harness = Harness(oracle=True)
    for name in ("cpu_heavy", "memory_heavy", "even", "idle"):
        harness.submit_at(1000, node(name, cpu=10_000, memory=10_240))
    at = {"cpu_heavy": (5000, 1024), "memory_heavy": (3000, 5120), "even": (6000, 6144)}
    for name, (cpu, memory) in at.items():
        for other in [*at, "idle"]:
            harness.submit_at(
                1000, commands.Uncordon(name) if other == name else commands.Cordon(other)
            )
        harness.submit_at(1000, allocate("a", cpu=cpu, memory=memory))
    for name in [*at, "idle"]:
        harness.submit_at(1000, commands.Uncordon(name))
    harness.submit_at(1001, allocate("a", cpu=2000, policy=policy))
    assert [g.node_id for g in harness.last_events(Granted)] == [chosen]


def test_fgd_keeps_whole_gpus_free():
    """A fraction joins another fraction, although that node is newer and has more free capacity."""
    harness = Harness(oracle=True)
    harness.submit_at(
        1000, node("whole", ("T4",), cpu=10_000), node("shared", ("T4", "T4"), cpu=90_000)
    )
    harness.submit_at(
        1000, commands.Cordon("whole"), allocate("a", cpu=100, gpu=500), commands.Uncordon("whole")
    )
    harness.submit_at(
        1000, allocate("a", cpu=100, gpu=1000, policy=commands.FGD), commands.Release(1, 1, "a")
    )
    harness.submit_at(1001, allocate("a", cpu=100, gpu=500, policy=commands.FGD))
    harness.submit_at(1002, allocate("a", cpu=100, gpu=500, policy=commands.FGD))
    grant = harness.last_events(Granted)[0]
    assert grant.node_id == harness.world.live[3].grant.node_id
    assert grant.devices == harness.world.live[3].grant.devices


def test_workload_is_resampled_after_allocations_change_by_an_eighth():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", ("T4",) * 4, cpu=90_000))
    counted = []
    for _ in range(12):
        harness.submit_at(1001, allocate("a", cpu=100, policy=commands.FGD))
        counted += [event.live for event in harness.last_events(WorkloadSet)]
    assert counted == [1, 2, 3, 4, 5, 6, 7, 8, 10, 12]
    assert harness.state.demand_mix.shapes == (TypicalDemand((("cpu", 100),), 12),)


def test_other_policies_sample_no_workload():
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=90_000))
    harness.submit_at(
        1001, allocate("a", cpu=100), allocate("a", cpu=100, policy=commands.BALANCED)
    )
    assert harness.last_events(WorkloadSet) == []


@given(st.data())
@settings(max_examples=campaign(short=30, long=120))
def test_fragmentation_matches_its_definition(data):
    amounts = st.sampled_from([0, 100, 470, 500, 1000])
    rows = data.draw(st.integers(1, 4))
    shapes = data.draw(
        st.lists(
            st.builds(
                lambda cpu, gpu, count: TypicalDemand((("cpu", cpu), ("gpu", gpu)), count),
                amounts,
                st.sampled_from([320, 470, 810, 1000, 2000]),
                st.integers(1, 9),
            ),
            max_size=5,
        )
    )
    state = new_state()
    state.demand_mix.set(WorkloadSet(0, tuple(shapes)))
    fragments = FragmentationModel(state)
    cells = st.lists(amounts, min_size=rows * 8, max_size=rows * 8)
    devices = np.array(data.draw(cells), np.int64).reshape(8, rows)
    free = devices[: len(fragments.columns)]
    found = fragments.measure(free, devices).tolist()
    cpu = free[0].tolist() if len(free) else [0] * rows
    counts = [(dict(shape.demand), shape.count) for shape in shapes]
    assert found == [
        sum(
            (count << 20) // sum(each for _, each in counts) * unusable_gpu(demand, at, column)
            for demand, count in counts
        )
        for at, column in zip(cpu, devices.T.tolist(), strict=True)
    ]


def unusable_gpu(demand: dict[str, int], cpu: int, devices: list[int]) -> int:
    """Return the free GPU capacity that cannot serve a demand: all of it if the demand does not fit."""
    units = min(demand["gpu"], 1000)
    large = [free for free in devices if free >= units]
    holds = cpu >= demand["cpu"] and len(large) * 1000 >= demand["gpu"] and len(large) > 0
    return sum(devices) - (sum(large) if holds else 0)
