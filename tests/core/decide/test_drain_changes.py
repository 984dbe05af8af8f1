"""A drain's migrations follow its deadline, and end no work once it is cancelled."""

import pytest

from raftalloc.core.model.commands import Cordon, Drain, Migrate, Uncordon
from raftalloc.core.model.events import MIGRATED, MIGRATION_UNDONE, Ended, Migrating
from raftalloc.core.model.rules import RULES_11
from tests.core.support.commands import allocate, node
from tests.core.support.harness import DAY, HOUR, MINUTE, Harness


def draining(deadline_ms=HOUR, **settings):
    """Return a harness, an allocation on the draining node n0, and its replacement."""
    harness = Harness(node("n0", cpu=4), oracle=True, **settings)
    original = harness.submit(allocate(cpu=2)).subject
    harness.submit(node("n1", cpu=4), Drain("n0", deadline_ms, moves=True))
    return harness, original, harness.events(Migrating)[0].replacement


def ends(harness):
    return [(each.allocation_id, each.reason) for each in harness.events(Ended)]


@pytest.mark.parametrize("cancel", [Uncordon, Cordon])
@pytest.mark.parametrize(("deadline_ms", "freed_ms"), [(HOUR, HOUR), (0, 1000 + 5 * MINUTE)])
def test_cancelled_drain_keeps_the_original_and_frees_the_replacement(
    cancel, deadline_ms, freed_ms
):
    harness, _, replacement = draining(deadline_ms)
    harness.submit(cancel("n0"))
    harness.advance_to(freed_ms - 1)
    assert ends(harness) == []
    harness.advance_to(freed_ms)
    assert ends(harness) == [(replacement, MIGRATION_UNDONE)]
    harness.advance(DAY)
    assert len(harness.live_grants()) == 1


def test_holder_finishes_its_move_after_the_uncordon():
    harness, original, _ = draining()
    harness.submit(Uncordon("n0"))
    harness.release(original)
    harness.advance(DAY)
    assert ends(harness) == [(original, MIGRATED)]


@pytest.mark.parametrize("between", [[], [Uncordon("n0")]])
def test_second_drain_gives_its_deadline_to_the_migrations(between):
    harness, original, _ = draining()
    harness.submit(*between, Drain("n0", 2 * HOUR, moves=True))
    harness.advance_to(2 * HOUR - 1)
    assert ends(harness) == []
    harness.advance_to(2 * HOUR)
    assert [each for each, _ in ends(harness)] == [original]


def test_second_drain_without_a_deadline_resumes_the_migrations():
    harness, _, _ = draining()
    harness.submit(Uncordon("n0"), Drain("n0", moves=True))
    harness.advance(DAY)
    assert ends(harness) == []


def test_uncordon_leaves_the_migration_of_an_operator_alone():
    harness = Harness(node("n0", cpu=4))
    original = harness.submit(allocate(cpu=2)).subject
    harness.submit(node("n1", cpu=4), Migrate(original, grace_ms=HOUR - harness.now_ms))
    harness.submit(Drain("n0", HOUR, moves=True), Uncordon("n0"))
    harness.advance(DAY)
    assert ends(harness) == [(original, MIGRATED)]


def test_migrate_resumes_a_migration_that_was_called_off():
    harness, original, _ = draining()
    harness.submit(Uncordon("n0"), Migrate(original, grace_ms=2 * HOUR))
    harness.advance(DAY)
    assert ends(harness) == [(original, MIGRATED)]


def test_rules_11_end_the_original_at_the_cancelled_deadline():
    harness, original, _ = draining(rules=RULES_11)
    harness.submit(Uncordon("n0"))
    harness.advance(DAY)
    assert ends(harness) == [(original, MIGRATED)]
