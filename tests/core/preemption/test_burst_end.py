"""Preemption or reclaim ends the allocations that outlast a burst."""

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.rules import RULES_4
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.commands import allocate, node, quota, quota_with
from tests.core.support.harness import HOUR, MINUTE, Harness

PREEMPTION = c.SetQueue(preemption=c.LOWER_PRIORITY)


def bursting(settings, rules=RULES_VERSION):
    spec = quota_with("a", burst=1500, burst_ms=5 * MINUTE)
    harness = Harness(settings, node("n", cpu=64), spec, quota("a", cpu=16), rules=rules)
    harness.submit(allocate(cpu=4, count=6, priority=c.CRITICAL))
    return harness


@pytest.mark.parametrize(
    ("settings", "rules", "running"),
    [
        (PREEMPTION, RULES_VERSION, 4),
        (c.SetQueue(reclaim=c.RECLAIM_NOMINAL), RULES_VERSION, 4),
        (c.SetQueue(), RULES_VERSION, 6),
        (PREEMPTION, RULES_4, 6),
    ],
)
def test_preemption_or_reclaim_ends_a_burst(settings, rules, running):
    harness = bursting(settings, rules)
    harness.advance(5 * MINUTE)
    assert harness.state.live_count() == 6
    harness.advance(HOUR)
    assert harness.state.live_count() == running


@pytest.mark.parametrize(
    ("settings", "rules", "change"),
    [
        (c.SetQueue(), RULES_VERSION, PREEMPTION),
        (PREEMPTION, RULES_4, c.SwitchRules(RULES_VERSION)),
    ],
)
def test_burst_that_is_already_over_ends_once_it_is_enforced(settings, rules, change):
    harness = bursting(settings, rules)
    harness.advance(HOUR)
    harness.submit(change)
    harness.advance(HOUR)
    assert harness.state.live_count() == 4


def test_preemption_does_not_enforce_a_lowered_limit():
    harness = Harness(PREEMPTION, node("n", cpu=64), allocate(cpu=4, count=6), quota("a", cpu=16))
    harness.advance(HOUR)
    assert harness.state.live_count() == 6
