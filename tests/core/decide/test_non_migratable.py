"""Non-migratable work gets no replacement, and costs other work nothing during a drain."""

import pytest

from raftalloc.core.model.commands import CRITICAL, LOW, LOWER_PRIORITY, Drain, Migrate, SetQueue
from raftalloc.core.model.events import Ended, Migrating, Preempting
from raftalloc.core.model.rejections import suggest_remedy
from raftalloc.core.model.rules import RULES_12
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.query.explanation.migration import explain_move
from tests.core.support.commands import allocate, node, provider
from tests.core.support.harness import HOUR, Harness
from tools.support.released_rules import required_rules

STAYS = PlacementSpec(non_migratable=True)


@pytest.mark.parametrize(("supplier", "kind"), [(node, "cpu"), (provider, "db_connections")])
@pytest.mark.parametrize("other_work", [1, 4])
def test_a_drain_ends_it_with_notice_at_the_deadline(supplier, kind, other_work):
    harness = Harness(
        SetQueue(preemption=LOWER_PRIORITY, min_run_ms=0),
        supplier("a", **{kind: 2}),
        allocate(priority=CRITICAL, terms=STAYS, **{kind: 2}),
        supplier("b", **{kind: 4}),
        allocate(priority=LOW, **{kind: other_work}),
        Drain("a", HOUR, moves=True),
        oracle=True,
    )
    blockers = explain_move(harness.state, 1, "a").explanation.blockers
    assert [each.code for each in blockers] == ["NOT_MIGRATABLE"]
    harness.advance_to(HOUR - 1)
    assert harness.events(Migrating) == harness.events(Ended) == []
    assert [each.allocation_id for each in harness.events(Preempting)] == [1]
    harness.advance_to(HOUR)
    assert [(each.allocation_id, each.reason) for each in harness.events(Ended)] == [(1, "DRAINED")]


def test_an_operator_cannot_migrate_it():
    harness = Harness(node("a", cpu=2), allocate(cpu=2, terms=STAYS), node("b", cpu=2))
    rejection = harness.submit(Migrate(1)).rejection
    assert (rejection.code, rejection.field) == ("NOT_MIGRATABLE", "non_migratable")
    assert "`raftalloc allocation terminate ID " in suggest_remedy(rejection)


def test_the_term_needs_rules_12():
    assert required_rules(allocate(cpu=1, terms=STAYS)) == RULES_12
