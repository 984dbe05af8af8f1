"""Work without a GPU leaves GPU nodes usable while other nodes fit it."""

import pytest

from raftalloc.core.model.events import Granted
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from tests.core.support.commands import allocate, node
from tests.core.support.harness import HOUR, MINUTE, Harness

FLEET = node("c", cpu=64), node("g", ("T4",) * 4, cpu=32)


@pytest.mark.parametrize("requests", [[{"count": 7}], [{"count": 7, "gang": True}], [{}] * 7])
def test_cpu_work_does_not_strand_gpus_beside_an_empty_cpu_node(requests):
    harness = Harness(*FLEET, allocate(gpu=4000, cpu=4, duration_ms=10 * MINUTE))
    harness.submit(*(allocate(cpu=4, duration_ms=8 * HOUR, **fields) for fields in requests))
    harness.advance_and_submit(11 * MINUTE, *[allocate(gpu=1000, cpu=4)] * 4)
    assert harness.values(Granted, "node_id") == ["g", *"c" * 7, *"g" * 4]


def test_cpu_work_uses_a_gpu_node_once_no_other_fits():
    harness = Harness(*FLEET, allocate(cpu=32, count=3))
    assert harness.values(Granted, "node_id") == ["c", "c", "g"]


def test_best_fit_as_a_scorer_takes_the_fullest_node():
    terms = PlacementSpec(scorers=(("best_fit", 1),))
    harness = Harness(*FLEET, allocate(gpu=4000, cpu=4), allocate(cpu=4, terms=terms))
    assert harness.values(Granted, "node_id") == ["g", "g"]
