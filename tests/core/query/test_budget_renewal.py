"""A rolling budget pays again at the stated time, and no sooner."""

import pytest

from raftalloc.core.model.commands import MEDIUM, CommandEnvelope
from raftalloc.core.model.rejections.codes import RENEWS_AT
from raftalloc.core.model.throttling import throttle
from raftalloc.core.query import views
from raftalloc.core.query.rejection_details import add_rejection_details
from tests.core.support.budgets import set_quota
from tests.core.support.harness import Harness

MINUTE_MS = 60_000
CALLER = throttle.Caller("maps", "crawl", "crawl", MEDIUM, workflow_id="w")


def call(name, requests):
    return throttle.AcquirePermit(CALLER, name, (("requests", requests),))


def spend_all(setting):
    limit = throttle.LimitSpec((throttle.Rate("requests", 600, MINUTE_MS, 600),))
    budget = set_quota("crawl", **{setting: {"api_quota.maps": "5/hour"}})
    harness = Harness(throttle.SetRateLimit("maps", "", limit), budget, replicas=None)
    for minute, requests in ((16, 2), (36, 3)):
        harness.advance_and_submit(minute * MINUTE_MS, call(f"at{minute}", requests))
        used = (("requests", requests),)
        harness.submit(throttle.SettlePermit("maps", f"at{minute}", measured=True, used=used))
    return harness


def stated_ms(harness, command):
    rejection = harness.submit(command).rejection
    return add_rejection_details(harness.state, CommandEnvelope(command), rejection).number(
        RENEWS_AT
    )


@pytest.mark.parametrize("setting", ["budgets", "workflow_budgets"])
@pytest.mark.parametrize("requests", [1, 2, 3, 5])
def test_rejected_call_passes_at_the_stated_time(setting, requests):
    harness = spend_all(setting)
    command = call("next", requests)
    at_ms = stated_ms(harness, command)
    assert harness.advance_and_submit(at_ms - 1, command).rejection
    assert not harness.advance_and_submit(at_ms, command).rejection


def test_view_gives_the_time_of_the_first_refund():
    harness = spend_all("budgets")
    (use,) = views.quota(harness.state, "crawl").budgets
    assert use.ends_ms == stated_ms(harness, call("next", 1))
