"""Forecasts are exact under their assumptions, and do not change the state."""

from typing import TYPE_CHECKING, Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftalloc.core import machine
from raftalloc.core.codec.entries import content_digest, decode_state, encode_state
from raftalloc.core.model import commands
from raftalloc.core.model.commands import CommandEnvelope, Entry, Tick
from raftalloc.core.model.events import Granted, Withdrawn
from raftalloc.core.model.quantities import DURATION_MS_MAX
from raftalloc.core.state.root import State
from raftalloc.service.reads import forecast as module
from raftalloc.service.reads.forecast import (
    NOTHING_ENDS,
    TOO_FAR,
    WAIT_ENDS_FIRST,
    Forecast,
    forecast,
)
from tests.core.support import commands as build
from tests.core.support.harness import DAY, HOUR, SECOND, Harness, new_state
from tests.marks import campaign
from tests.service.support.fakes import cpu_request, node

if TYPE_CHECKING:
    from collections.abc import Sequence

START_MS = 1_000_000


def state_after(*entries: tuple[int, Sequence[commands.Command]]) -> State:
    """Return the state after entries at the given offsets from START_MS."""
    state = new_state()
    for index, (at_ms, batch) in enumerate(entries, state.index + 1):
        envelopes = tuple(CommandEnvelope(command) for command in batch)
        machine.apply(state, Entry(START_MS + at_ms, "r1", envelopes), index)
    return state


def actual_starts(state: State) -> tuple[dict[int, int], dict[int, int]]:
    """Tick until the queue is empty, and return when each request started or timed out."""
    state = decode_state(encode_state(state))
    left, starts, timeouts = dict.fromkeys(state.queue.requests), {}, {}
    while left and (due_ms := machine.next_due_ms(state)):
        at_ms = max(due_ms, state.now_ms)
        ticked = machine.apply(
            state, Entry(at_ms, "r1", (CommandEnvelope(Tick()),)), state.index + 1
        )
        for item in ticked.events:
            match item.event:
                case Granted(request_id=subject_id) if subject_id in left:
                    starts[subject_id] = at_ms
                    del left[subject_id]
                case Withdrawn(request_id=subject_id) if subject_id in left:
                    timeouts[subject_id] = at_ms
                    del left[subject_id]
    return starts, timeouts


requests = st.fixed_dictionaries(
    {
        "cpu": st.integers(1, 8),
        "wait_ms": st.sampled_from((0, 5_000, 60_000, 3_600_000)),
        "duration_ms": st.sampled_from((0, 1_000, 1_500, 7_000, 30_000, 600_000)),
        "count": st.sampled_from((1, 1, 2, 5)),
        "gang": st.booleans(),
        "priority": st.integers(1, 4),
        "agent_type": st.sampled_from(("a", "b", "limited")),
    }
)


@settings(max_examples=campaign(short=20, long=200), deadline=None)
@given(
    wanted=st.lists(st.tuples(st.integers(0, 3_000), requests), min_size=3, max_size=18),
    order=st.sampled_from(commands.ORDERS),
    backfill=st.sampled_from(commands.BACKFILLS),
)
@pytest.mark.slow
def test_forecast_is_exact_without_new_requests(
    wanted: list[tuple[int, dict[str, Any]]], order: int, backfill: int
):
    queue_settings = commands.SetQueue(order=order, backfill=backfill, ageing_ms=20_000)
    limit = commands.SetQuota("limited", "", (("cpu", 9_000),))
    entries: list[tuple[int, list[commands.Command]]] = [
        (0, [queue_settings, limit, node("n1", cpu=8), node("n2", cpu=6)])
    ]
    at_ms = 0
    for later_ms, fields in wanted:
        at_ms += later_ms
        entries.append((at_ms, [cpu_request(f"{fields['agent_type']}_{len(entries)}", **fields)]))
    state = state_after(*entries)
    digest = content_digest(state)
    found = forecast(state)
    starts, timeouts = actual_starts(state)
    assert (found.starts, found.timeouts) == (starts, timeouts)
    assert content_digest(state) == digest, "the forecast changed the state"
    assert Forecast.unpack(found.pack()) == found
    for subject_id in state.queue.requests:
        estimate = found.estimate(subject_id)
        assert estimate.start_ms == starts.get(subject_id, 0)
        assert bool(estimate.unknown) == (subject_id not in starts)


def test_leases_are_assumed_to_be_renewed_until_the_duration_ends():
    holder = cpu_request("a", cpu=4, lease_ttl_ms=1_000, duration_ms=90_000)
    first = cpu_request("b", cpu=4, wait_ms=600_000, lease_ttl_ms=1_000, duration_ms=50_000)
    second = cpu_request("c", cpu=4, wait_ms=600_000)
    state = state_after((0, [node(cpu=4), holder, first, second]))
    found = forecast(state)
    assert found.starts == {2: START_MS + 90_000, 3: START_MS + 140_000}
    assert "leases are renewed" in found.assumptions


def test_start_is_unknown_when_no_allocation_has_an_end():
    state = state_after(
        (0, [node(cpu=4), cpu_request("a", cpu=4), cpu_request("b", cpu=1, wait_ms=60_000)])
    )
    assert forecast(state).estimate(2).unknown == NOTHING_ENDS


def test_start_is_unknown_when_the_wait_ends_first():
    holders = [
        cpu_request("a", cpu=2, duration_ms=10_000),
        cpu_request("a", cpu=2, duration_ms=90_000),
    ]
    state = state_after((0, [node(cpu=4), *holders, cpu_request("b", cpu=4, wait_ms=60_000)]))
    assert forecast(state).estimate(3).unknown == WAIT_ENDS_FIRST


def test_endless_wait_is_not_said_to_time_out():
    holders = [cpu_request("a", cpu=2, duration_ms=10_000), cpu_request("a", cpu=2)]
    waiting = cpu_request("b", cpu=4, wait_ms=DURATION_MS_MAX)
    state = state_after((0, [node(cpu=4), *holders, waiting]))
    assert forecast(state).estimate(3).unknown == NOTHING_ENDS


def test_start_is_unknown_beyond_the_simulation_limit(monkeypatch: pytest.MonkeyPatch):
    holders = [cpu_request("a", cpu=1, duration_ms=1_000 * (n + 1)) for n in range(8)]
    state = state_after((0, [node(cpu=8), *holders, cpu_request("b", cpu=8, wait_ms=600_000)]))
    assert forecast(state).estimate(9).start_ms == START_MS + 8_000
    monkeypatch.setattr(module, "STEPS_MAX", 5)
    assert forecast(state).estimate(9).unknown == TOO_FAR


def test_many_buckets_reduce_the_number_of_steps(monkeypatch: pytest.MonkeyPatch):
    holders = [cpu_request("a", cpu=1, duration_ms=1_000 * (n + 1)) for n in range(8)]
    waits = [cpu_request(f"b{n}", cpu=n + 1, wait_ms=600_000, duration_ms=1_000) for n in range(8)]
    state = state_after((0, [node(cpu=8), *holders, *waits]))
    assert forecast(state).estimate(16).start_ms
    monkeypatch.setattr(module, "BUCKET_VISITS_MAX", 9)
    short = forecast(state)
    assert short.estimate(9).start_ms
    assert short.estimate(16).unknown == TOO_FAR
    assert short.is_complete


def test_simulation_stops_once_its_targets_are_resolved():
    holders = [cpu_request("a", cpu=1, duration_ms=1_000 * (n + 1)) for n in range(8)]
    waits = [cpu_request(f"b{n}", cpu=n + 1, wait_ms=600_000, duration_ms=1_000) for n in range(8)]
    state = state_after((0, [node(cpu=8), *holders, *waits]))
    whole, part = forecast(state), forecast(state, [10, 77])
    assert part.estimate(10) == whole.estimate(10)
    assert (part.covers([10]), part.covers([16]), part.is_complete) == (True, False, False)
    assert part.until_ms < whole.until_ms


def test_notified_victims_end_and_so_do_imminent_ones():
    serve = commands.SetQueue(preemption=commands.LOWER_PRIORITY, grace_ms=5_000, min_run_ms=60_000)
    old: list[commands.Command] = [node(cpu=4), cpu_request("a", cpu=2, priority=1)]
    young = [cpu_request("a", cpu=2, priority=1, duration_ms=900_000)]
    high = [cpu_request("b", cpu=2, priority=4, wait_ms=3_600_000) for _ in range(2)]
    state = state_after((0, [serve, *old]), (61_000, young), (62_000, high))
    found = forecast(state)
    assert found.starts == {3: START_MS + 67_000, 4: START_MS + 132_000}
    assert found.assumptions[-1].startswith("no new preemptions start")


def test_request_that_was_not_pending_has_no_estimate():
    assert forecast(state_after((0, [node()]))).estimate(77).start_ms == 0


PREEMPT_AND_RECLAIM = commands.SetQueue(
    preemption=commands.LOWER_PRIORITY, reclaim=commands.RECLAIM_NOMINAL
)


@pytest.mark.parametrize("rules", [5, 6])
def test_victim_searches_do_not_use_up_the_simulation(rules):
    harness = Harness(PREEMPT_AND_RECLAIM, build.node("n", cpu=8), rules=rules, replicas=None)
    for number in range(1, 25):
        request = build.allocate(f"a{number}", cpu=2, duration_ms=2 * HOUR, wait_ms=DAY)
        harness.submit_at(number * SECOND, request)
    hours = sorted(start_ms // HOUR for start_ms in forecast(harness.state).starts.values())
    assert hours == sorted([2, 4, 6, 8, 10] * 4)


def test_estimate_includes_a_preemption_that_awaits_the_minimum_run_time():
    urgent = build.allocate("b", cpu=8, priority=commands.HIGH, wait_ms=DAY)
    state = Harness(
        PREEMPT_AND_RECLAIM, build.node("n", cpu=8), build.allocate(cpu=8), urgent
    ).state
    assert forecast(state).starts == {2: state.now_ms + 90 * SECOND}
