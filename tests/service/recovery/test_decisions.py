"""The state machine's decisions during and after a pause, and the objects that a failure names."""

import pytest

from raftalloc.core import machine
from raftalloc.core.model.cluster.recovery import PauseScheduling, ResumeScheduling
from raftalloc.core.model.commands import Renew, SetQuota, TakeLead, Tick
from raftalloc.core.model.events import Ended, Granted
from raftalloc.core.model.rules import RULES
from raftalloc.core.quota import adjustment
from raftalloc.service.fsm.failures import describe_failure
from raftalloc.service.reads.forecast import PAUSED, Forecast, forecast
from tests.core.support.harness import Harness
from tests.service.support.fakes import cpu_request, node


@pytest.fixture(params=RULES)
def harness(request):
    return Harness(node(cpu=2), rules=request.param, now_ms=1000)


def test_timers_and_admission_wait_for_the_resume(harness):
    harness.submit(
        cpu_request("timed", duration_ms=1000),
        cpu_request("open"),
        cpu_request("next", wait_ms=60_000),
    )
    harness.submit_at(5000, PauseScheduling(), Tick())
    harness.release(2)
    assert harness.values(Ended, "agent_id") == ["open"]
    assert (harness.state.pending_count(), machine.next_due_ms(harness.state)) == (1, 0)
    assert Forecast.unpack(forecast(harness.state).pack()).estimate(3).unknown == PAUSED
    harness.submit(ResumeScheduling())
    assert [event.agent_id for event in harness.last_events(Ended, Granted)] == ["timed", "next"]


@pytest.mark.parametrize(
    "batch", [[cpu_request()] * 100, [cpu_request(count=100)], [cpu_request(count=100, gang=True)]]
)
def test_pause_also_stops_the_fast_path(harness, batch):
    harness.submit(node("large", cpu=500), cpu_request(), PauseScheduling())
    outcomes = harness.apply(2000, batch).outcomes
    assert {outcome.rejection.code for outcome in outcomes} == {"SCHEDULING_PAUSED"}


@pytest.mark.parametrize(
    ("during_pause", "left_ms"),
    [(Tick(), 6000), (Renew(1, 1, "a1"), 10_000), (TakeLead("r2", 45_000), 10_000)],
)
def test_resume_extends_a_lease_by_the_pause_up_to_a_full_term(harness, during_pause, left_ms):
    harness.submit(cpu_request(lease_ttl_ms=10_000))
    harness.submit_at(5000, PauseScheduling())
    harness.submit_at(50_000, during_pause)
    harness.submit_at(100_000, ResumeScheduling())
    harness.advance(60_000)
    assert [at_ms for at_ms, _ in harness.timed_events(Ended)] == [100_000 + left_ms]


@pytest.mark.parametrize(
    ("event_type", "subject"),
    [(Ended, "allocation 1 of agent timed"), (Granted, "request 2 of agent next")],
)
def test_failure_while_applying_an_event_names_its_object(monkeypatch, event_type, subject):
    def evolve(state, event, original=machine.evolve):
        if isinstance(event, event_type):
            raise KeyError("planted")
        original(state, event)

    requests = cpu_request("timed", duration_ms=1000), cpu_request("next", wait_ms=9000)
    harness = Harness(node(cpu=1), *requests, replicas=None)
    monkeypatch.setattr(machine, "evolve", evolve)
    with pytest.raises(KeyError) as raised:
        harness.advance(1000)
    assert subject in describe_failure(raised.value)


def test_failure_in_a_quota_rule_names_the_quota():
    state = Harness(SetQuota("team", "", ()), replicas=None).state
    with pytest.raises(AttributeError) as raised:
        adjustment.due_ms(state, state.quotas.row("team"), rule=None)
    assert describe_failure(raised.value).endswith("(while processing quota team)")
