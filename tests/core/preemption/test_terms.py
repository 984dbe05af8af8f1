"""The terms `await_release`, `non_preempting` and `exclusive`."""

import pytest

from raftalloc.cli.request_options import parse_terms
from raftalloc.client.model.placement import Terms
from raftalloc.core.model import commands
from raftalloc.core.model.events import Ended, Refused, Spared
from raftalloc.core.model.quotas.quota_spec import PREEMPT, Budget
from raftalloc.core.model.rules import RULES_2
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.server.convert.placement import parse_placement_spec
from tests.core.preemption.harness import GRACE, PreemptionHarness, low, quotas, team, urgent
from tests.core.support.commands import node, reserve
from tests.core.support.harness import HOUR
from tools.support.released_rules import required_rules

SLOW = PlacementSpec(await_release=True)
EXCLUSIVE = PlacementSpec(exclusive=True)


@pytest.mark.parametrize("grace_ms", [0, GRACE, 60_000])
def test_victims_keep_their_resources_and_the_preemptor_its_claim(grace_ms):
    harness = PreemptionHarness(
        node("a", cpu=4), low(cpu=1, count=4, terms=SLOW), grace_ms=grace_ms
    )
    request = harness.submit(urgent(cpu=3, duration_ms=HOUR)).subject
    victims = sorted(set(harness.notified()))
    harness.release(victims[0])
    rival = harness.submit(urgent("rival", cpu=1, terms=PlacementSpec(non_preempting=True))).subject
    for ms in (grace_ms, 7_000, 15_000, 100_000):
        harness.tick_after(ms)
    assert (len(harness.events(Ended)), harness.events(Spared)) == (1, [])
    assert sorted(set(harness.notified())) == victims
    assert (harness.started(request), harness.started(rival)) == (0, 0)
    harness.release(*victims[1:])
    assert (harness.started(request), harness.started(rival)) == (1, 0)


def test_a_renewed_notice_ends_with_the_preemptor_or_the_lease():
    held = low(cpu=1, count=2, terms=SLOW, lease_ttl_ms=100_000)
    harness = PreemptionHarness(node("a", cpu=2), held)
    request = harness.submit(urgent(cpu=1)).subject
    harness.tick_after()
    harness.submit(commands.Cancel(request, "web"))
    assert len(harness.events(Spared)) == 1
    request = harness.submit(urgent(cpu=2)).subject
    harness.tick_after(100_000)
    assert [event.reason for event in harness.events(Ended)] == ["LEASE_EXPIRED"] * 2
    assert harness.started(request) == 1


def test_a_victim_of_a_lowered_quota_awaits_release():
    harness = PreemptionHarness(
        node("a", cpu=4), low(cpu=2, count=2, terms=SLOW), reclaim=commands.RECLAIM_NOMINAL
    )
    harness.submit(quotas(team("batch", limits={"cpu": 2}, grace_ms=1_000)))
    for _ in range(6):
        harness.tick_after(20_000)
    assert (len(set(harness.notified())), harness.events(Ended)) == (1, [])


def test_a_non_preempting_request_waits():
    harness = PreemptionHarness(node("a", cpu=1), low(cpu=1))
    request = harness.submit(urgent(cpu=1, terms=PlacementSpec(non_preempting=True))).subject
    harness.tick_after(60_000)
    assert harness.notified() == []
    harness.release(1)
    assert harness.started(request) == 1


def test_an_exclusive_request_is_rejected_while_its_agent_is_busy():
    harness = PreemptionHarness(node("a", cpu=1))
    first, second = (low(name, cpu=1, wait_ms=HOUR, terms=EXCLUSIVE) for name in "xy")
    harness.submit(*[first] * 40, *[second] * 40)
    assert [event.code for event in harness.events(Refused)] == ["AGENT_BUSY"] * 78
    harness.release(1)
    harness.submit(commands.Cancel(harness.submit(first).subject, "x"))
    harness.submit(second, first)
    assert len(harness.events(Refused)) == 79
    assert [each.queued.agent_id for each in harness.state.queue.requests.values()] == ["x"]


@pytest.mark.parametrize("name", ["exclusive", "await_release", "non_preempting"])
def test_the_terms_need_rules_2(name):
    assert required_rules(low(cpu=1, terms=PlacementSpec(**{name: True}))) == RULES_2


def test_a_victim_of_a_reservation_awaits_release():
    harness = PreemptionHarness(node("a", cpu=4), low(cpu=4, terms=SLOW))
    harness.submit(reserve("web", cpu=4, start_ms=20_000, duration_ms=HOUR, priority=commands.HIGH))
    for _ in range(6):
        harness.tick_after(10_000)
    assert (set(harness.notified()), harness.events(Ended)) == ({1}, [])
    harness.release(1)
    assert harness.started(harness.submit(urgent(cpu=4, wait_ms=0, reservation_id=2)).subject) == 1


def test_a_victim_of_an_exhausted_budget_awaits_release():
    tree = quotas(team("batch", budgets=(Budget("cpu", 10_000, at_zero=PREEMPT),), grace_ms=0))
    harness = PreemptionHarness(node("a", cpu=1000), tree, low(cpu=1000, terms=SLOW))
    for _ in range(6):
        harness.tick_after(10_000)
    assert (set(harness.notified()), harness.events(Ended)) == ({1}, [])


def test_the_terms_are_the_same_in_python_and_on_the_command_line():
    message = Terms(exclusive=True, await_release=True, non_preempting=True).to_message()
    assert message == parse_terms("", ["exclusive", "await-release", "NON_PREEMPTING"])
    assert parse_placement_spec(message, None, count=1, gang=False) == PlacementSpec(
        exclusive=True, await_release=True, non_preempting=True
    )
