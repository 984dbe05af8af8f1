"""Record dormant victim searches, and wake them after a change (see `preemption.search_times`).

Every event is a change unless it is listed here, so a new kind of event cannot be missed.
"""

from typing import Final

from raftalloc.core import work
from raftalloc.core.model import events
from raftalloc.core.model.accounting.billing import CallsBilled
from raftalloc.core.model.accounting.costs import UseReported
from raftalloc.core.model.cluster.audit import CallRecorded
from raftalloc.core.model.fleet.cards import CardsWatched
from raftalloc.core.model.fleet.drains import DrainTried
from raftalloc.core.model.quotas.quota_spec import QuotaOverrun
from raftalloc.core.model.throttling.throttle_events import CallThrottled, ThrottleEvent
from raftalloc.core.preemption.notices import SEARCH_INTERVAL_MS
from raftalloc.core.preemption.search_times import repeat_ms
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.root import State

_WITHOUT_EFFECT: Final = (
    events.Sought,
    events.WaitRenewed,
    events.Answered,
    events.Refused,
    events.SessionOpened,
    events.SessionClosed,
    events.SessionsExpired,
    events.Unpromised,
    events.ReservationChecked,
    CallRecorded,
    CallThrottled,
    DrainTried,
    QuotaOverrun,
    UseReported,
)


def before_event(state: State, event: events.Event) -> None:
    """Wake the dormant searches if an event is a change."""
    if _is_change(state, event):
        is_expiry = isinstance(event, events.Ended) and event.reason != events.RELEASED
        wake_all(state, may_be_due=is_expiry)


def _is_change(state: State, event: events.Event) -> bool:
    """Return whether an event that is about to be applied could let a failed search succeed."""
    if isinstance(event, events.Renewed):
        row = state.allocations.row(event.allocation_id)
        return event.ends_ms != state.allocations.get(row, "ends_ms")
    if isinstance(event, events.NodeMeasured):
        report = state.fleet.load_reports.by_row.get(state.fleet.row(event.node_id))
        return event.busy_devices != (report.busy_devices if report else 0)
    if isinstance(event, CardsWatched):
        return len(event.withheld) != len(
            state.fleet.withheld_cards(state.fleet.row(event.node_id))
        )
    if isinstance(event, _WITHOUT_EFFECT):
        return False
    return state.has_budgets or not isinstance(event, ThrottleEvent | CallsBilled)


def wake_all(state: State, *, may_be_due: bool = False) -> None:
    """Schedule the dormant searches. One that is due at once would interrupt a fast-path run of commands."""
    from_ms = state.now_ms if may_be_due else state.now_ms + 1
    dormant = state.dormant_searches
    for request_id, searched_ms in work.counted(dormant.requests.items(), 3):
        pending = state.queue.requests[request_id]
        at_ms = repeat_ms(searched_ms, from_ms)
        pending.next_search_ms = min(at_ms, pending.next_search_ms or at_ms)
        state.schedule_head_timers(request_id)
    for row, searched_ms in work.counted(dormant.overruns.items(), 3):
        at_ms = repeat_ms(searched_ms, from_ms)
        at_ms = min(at_ms, state.overrun_check_ms(row) or at_ms)
        state.quotas.set_overrun(row, at_ms)
        state.deadlines.push(at_ms, TimerType.OVERRUN, state.quotas.names[row])
    dormant.requests.clear()
    dormant.overruns.clear()


def on_sought(state: State, event: events.Sought) -> None:
    """Make a request's search dormant, unless its timer serves a claim."""
    if state.rules.prompted_searches and not state.has_firm_claim(event.request_id):
        state.dormant_searches.requests[event.request_id] = state.now_ms


def before_overrun(state: State, row: int, event: QuotaOverrun) -> None:
    """Make a quota's search dormant if it has no next check, or a later one than usual."""
    usual_ms = state.grace_end_ms + SEARCH_INTERVAL_MS
    state.dormant_searches.overruns.pop(row, None)
    awaits_change = event.deadline_ms == state.now_ms or event.deadline_ms > usual_ms
    if awaits_change and row in state.quotas.overruns and state.rules.prompted_searches:
        state.dormant_searches.overruns[row] = state.now_ms
