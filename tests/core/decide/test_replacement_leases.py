"""A migration's replacement lasts while its holder lives, and at most one lease period longer."""

import pytest

from raftalloc.core.model.commands import Migrate, Renew
from raftalloc.core.model.events import Ended
from raftalloc.core.model.records import DONE
from raftalloc.core.model.rules import RULES_10
from tests.core.support.commands import allocate, node
from tests.core.support.harness import MINUTE, SECOND, Harness

LEASE_MS = 10 * SECOND
DEADLINE_MS = 10 * MINUTE
ORIGINAL, REPLACEMENT = Renew(1, 1, "a"), Renew(2, 2, "a")


def migrating(*, duration_ms=0, **options):
    harness = Harness(node("n1", cpu=1), node("n2", cpu=1), now_ms=0, **options)
    harness.submit(allocate(cpu=1, lease_ttl_ms=LEASE_MS, duration_ms=duration_ms))
    assert harness.submit(Migrate(1, grace_ms=DEADLINE_MS)).status == DONE
    return harness


def keep_renewing(harness, renewal, until_ms):
    for at_ms in range(harness.now_ms + 5 * SECOND, until_ms + 1, 5 * SECOND):
        assert harness.advance_and_submit(at_ms, renewal).status == DONE


def end_times_ms(harness):
    harness.advance(20 * MINUTE)
    return [at_ms for at_ms, _ in harness.timed_events(Ended)]


@pytest.mark.parametrize("death_ms", [0, MINUTE])
def test_dead_holder_loses_the_replacement_one_period_after_the_original(death_ms):
    harness = migrating()
    keep_renewing(harness, ORIGINAL, death_ms)
    assert end_times_ms(harness) == [death_ms + LEASE_MS, death_ms + 2 * LEASE_MS]


def test_holder_that_dies_after_its_move_loses_the_replacement_within_one_period():
    harness = migrating()
    harness.release(1)
    keep_renewing(harness, REPLACEMENT, MINUTE)
    assert end_times_ms(harness) == [0, MINUTE + LEASE_MS]


def test_slow_holder_keeps_the_replacement_past_the_deadline_without_renewing_it():
    harness = migrating()
    keep_renewing(harness, ORIGINAL, DEADLINE_MS - 5 * SECOND)
    assert end_times_ms(harness) == [DEADLINE_MS, DEADLINE_MS + LEASE_MS]


def test_restarted_agent_resumes_the_replacement_after_the_original_expired():
    harness = migrating()
    assert harness.advance_and_submit(2 * LEASE_MS - 1, REPLACEMENT).status == DONE


def test_replacement_ends_with_its_duration():
    harness = migrating(duration_ms=22 * SECOND)
    keep_renewing(harness, ORIGINAL, 20 * SECOND)
    assert end_times_ms(harness) == [22 * SECOND, 22 * SECOND]


def test_batch_of_renewals_also_renews_the_replacement():
    harness = migrating()
    harness.advance_and_submit(5 * SECOND, *[ORIGINAL] * 64)
    assert end_times_ms(harness) == [15 * SECOND, 25 * SECOND]


def test_rules_10_keep_the_replacement_until_after_the_deadline():
    assert end_times_ms(migrating(rules=RULES_10)) == [LEASE_MS, DEADLINE_MS + LEASE_MS]
