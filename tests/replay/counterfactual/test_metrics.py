"""The statistics of a run count what its allocations hold."""

import pytest

from raftalloc.core.model.commands import Migrate
from raftalloc.core.query import views
from raftalloc.replay.counterfactual.metrics import RunMetrics
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import HOUR, Harness


@pytest.mark.parametrize("starts_during_migration", [False, True])
def test_migration_holds_two_nodes_but_its_provider_amount_once(starts_during_migration):
    database = provider("db", db_connections=10)
    cluster = Harness(node("n1", cpu=8), node("n2", cpu=8), database, replicas=None)
    cluster.submit(allocate(cpu=4, db_connections=8))
    (original,) = views.allocations(cluster.state, limit=1)
    started_ms = cluster.state.now_ms

    metrics = RunMetrics(cluster.state)
    cluster.submit(Migrate(original.allocation_id, grace_ms=HOUR))
    if starts_during_migration:
        metrics = RunMetrics(cluster.state)
    else:
        metrics.add(*cluster.history[-1])
    cluster.advance_to(started_ms + HOUR)
    metrics.add(*cluster.history[-1])
    metrics.finish(started_ms + 2 * HOUR)

    summary = metrics.summarize(cluster.state)
    assert summary["utilisation"] == {"cpu": 0.375, "db_connections": 0.8}
    assert summary["fairness"]["dominant_share"] == {original.agent_type: 0.8}
