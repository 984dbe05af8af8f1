"""The fast path equals the slow path while nodes are throttled."""

import pytest

from raftalloc.core.fastpath import kernel_call
from raftalloc.core.model.commands import CRITICAL, LOW, MeasureNode, SetQueue
from raftalloc.core.model.events import Granted
from tests.core.fastpath.support import large, random_batch
from tests.core.support.commands import allocate, node, provider, quota
from tests.core.support.harness import Harness
from tests.core.support.walk import Walk
from tests.marks import campaign
from tools.support.choices import SeededRandom


@pytest.mark.parametrize("indexed", [False, True])
def test_both_classes_stay_on_the_fast_path(monkeypatch, indexed):
    if indexed:
        monkeypatch.setattr(kernel_call, "RANKED_MIN", 1)
    harness = Harness()
    harness.submit_at(1, SetQueue(cpu_threshold=80), quota("a"))
    harness.submit_at(1, node("hot", cpu=100), node("cool", cpu=1000), provider("p", api_quota=100))
    low, critical = allocate(cpu=1, priority=LOW), allocate(cpu=1, priority=CRITICAL)
    requests = [low, allocate(api_quota=1, priority=CRITICAL), low, critical, critical, low]
    for share, target in ((900, "cool"), (0, "hot"), (900, "cool")):
        before = harness.replicas.batched
        harness.submit_at(2, MeasureNode("hot", (("cpu", share),), 1000), *requests)
        nodes = [event.node_id for event in harness.last_events(Granted)]
        assert nodes == [target, "", target, "hot", "hot", target]
        assert harness.replicas.batched - before == len(requests)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=1, long=8)))
def test_random_workload(seed):
    walk, rng = Walk(), SeededRandom(seed)
    walk.setup(rng)
    walk.submit(rng, SetQueue(cpu_threshold=53, memory_threshold=90))
    actions = (
        large,
        large,
        Walk.step,
        Walk.configure_queue,
        Walk.advance_to_deadline,
        Walk.change_allocation,
        Walk.reserve,
    )
    batched_while_throttled = 0
    for _ in range(50):
        walk.report_load(rng)
        rng.choice(actions)(walk, rng)
        walk.flush()
        before = walk.harness.replicas.batched
        random_batch(walk, rng)
        if walk.harness.state.fleet.throttled:
            batched_while_throttled += walk.harness.replicas.batched - before
    assert batched_while_throttled
