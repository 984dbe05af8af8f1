"""Default and maximum durations of a quota."""

import pytest

from raftalloc.core.model.commands import ApplyQuotas, Renew
from raftalloc.core.model.events import Granted, Promised
from raftalloc.core.model.quotas.quota_spec import NO_QUOTA_SPEC, QuotaNode, QuotaSpec
from raftalloc.core.model.records import DONE, GRANTED, NEVER_FITS, QUEUED
from raftalloc.core.query.explanation.explain import explain
from tests.core.support.commands import allocate, code_of, node, reserve
from tests.core.support.harness import Harness

HOUR_MS = 3_600_000


def hours(default=0, most=0, **settings):
    return QuotaSpec(
        default_duration_ms=default * HOUR_MS, max_duration_ms=most * HOUR_MS, **settings
    )


def tree(org=NO_QUOTA_SPEC, lab=NO_QUOTA_SPEC):
    return ApplyQuotas(
        (QuotaNode("org", "root", allowance=org), QuotaNode("lab", "org", allowance=lab))
    )


def fleet(*commands):
    return Harness(node("n1", cpu=64_000), *commands)


def granted_hours(harness):
    return [(each.ends_ms - harness.now_ms) / HOUR_MS for each in harness.last_events(Granted)]


@pytest.mark.parametrize(
    ("org", "lab", "expected"),
    [
        (hours(), hours(1, 4), 1),
        (hours(2), hours(), 2),
        (hours(2), hours(3), 3),
        (hours(most=4), hours(), 4),
        (hours(2), hours(most=4), 2),
        (hours(most=2), hours(3), 2),
        (hours(most=2), hours(most=4), 2),
    ],
)
def test_request_without_a_duration_gets_the_nearest_default_within_the_maximum(org, lab, expected):
    harness = fleet(tree(org, lab))
    harness.submit(allocate("lab", cpu=1000))
    assert granted_hours(harness) == [expected]


def test_other_quotas_keep_open_ended_requests():
    harness = fleet(tree(hours(1, 4)))
    harness.submit(allocate("other", cpu=1000))
    assert harness.values(Granted, "ends_ms") == [0]


def test_implicit_quotas_inherit_from_default():
    harness = fleet(ApplyQuotas((QuotaNode("default", "root", allowance=hours(1)),)))
    harness.submit(allocate("new", cpu=1000), allocate("new", cpu=1000))
    assert granted_hours(harness) == [1, 1]


@pytest.mark.parametrize("lab", [hours(), hours(most=8), hours(most=8, soft=True)])
@pytest.mark.parametrize("form", [{}, {"wait_ms": 1}, {"count": 20}, {"count": 20, "gang": True}])
def test_longer_request_is_rejected_with_the_strictest_limit(lab, form):
    harness = fleet(tree(hours(most=4), lab))
    outcome = harness.submit(allocate("lab", cpu=1000, duration_ms=4 * HOUR_MS + 1, **form))
    assert code_of(outcome) == "DURATION_EXCEEDED"
    assert outcome.rejection.subject == "org"
    assert outcome.rejection.number("limit_ms") == 4 * HOUR_MS


def test_extensions_count_towards_the_maximum():
    harness = fleet(tree(hours(1, 4)))
    grant = harness.submit(allocate("lab", cpu=1000))
    harness.advance(HOUR_MS // 2)
    assert harness.submit(Renew(grant.subject, grant.token, "lab", 3 * HOUR_MS)).status == DONE
    outcome = harness.submit(Renew(grant.subject, grant.token, "lab", 1))
    assert code_of(outcome) == "DURATION_EXCEEDED"
    assert outcome.rejection.field == "extension_ms"


@pytest.mark.parametrize("gang", [False, True])
def test_every_member_gets_the_default(gang):
    harness = fleet(tree(hours(1)))
    harness.submit(allocate("lab", cpu=1000, count=40, gang=gang))
    assert granted_hours(harness) == [1] * 40


def test_batch_applies_the_rules_to_the_affected_requests():
    harness = fleet(tree(hours(1, 4)))
    plain = [allocate("lab", cpu=1000, duration_ms=4 * HOUR_MS)] * 10
    too_long = allocate("lab", cpu=1000, duration_ms=5 * HOUR_MS)
    harness.submit(*plain, allocate("lab", cpu=1000), *plain, too_long, *plain)
    assert granted_hours(harness) == [4] * 10 + [1] + [4] * 20


def test_draw_gets_the_default_and_its_reservation_does_not():
    harness = fleet(tree(hours(1, 4)))
    booking = harness.submit(reserve("lab", cpu=8000, start_ms=0, duration_ms=8 * HOUR_MS))
    harness.submit(allocate("lab", cpu=1000, reservation_id=booking.subject))
    assert granted_hours(harness) == [1]


def test_new_maximum_ends_no_accepted_work():
    harness = fleet(tree())
    running = harness.submit(allocate("lab", cpu=64_000))
    waiting = harness.submit(
        allocate("lab", cpu=1000, duration_ms=9 * HOUR_MS, wait_ms=9 * HOUR_MS)
    )
    harness.submit(tree(hours(1, 1)))
    harness.advance(2 * HOUR_MS)
    assert harness.release(running.subject).status == DONE
    assert [each.allocation_id for each in harness.live_grants()] == [waiting.subject]


def test_defaults_let_backfill_plan_a_start():
    harness = fleet(tree(hours(4), hours(1)))
    harness.submit(allocate("org", cpu=60_000))
    assert harness.submit(allocate("org", cpu=64_000, wait_ms=9 * HOUR_MS)).status == QUEUED
    assert harness.submit(allocate("org", cpu=1000, duration_ms=5 * HOUR_MS)).status != GRANTED
    assert harness.submit(allocate("lab", cpu=1000)).status == GRANTED
    assert harness.values(Promised, "start_ms")[-1] == harness.now_ms + 4 * HOUR_MS


def test_explain_names_the_limit():
    harness = fleet(tree(hours(most=4)))
    explanation = explain(harness.state, allocate("lab", cpu=1000, duration_ms=5 * HOUR_MS))
    assert explanation.verdict == NEVER_FITS
    assert explanation.never.code == "DURATION_EXCEEDED"
