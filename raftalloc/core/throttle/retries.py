"""Recognize a retry that would change nothing, which the leader answers without a log entry.

The leader rehearses the decision without applying its events. If it would only throttle the holder
again for the same wait, or refuse a permit that cannot be granted in time, the answer is returned
directly. A grant, a charge or a renewal always goes to the log: these functions then return None.

A throttled holder waits in one of two ways:

    it sleeps   until the leader wakes it. The record's `sleeps_for` is the cost that it waits for.
    it polls    by requesting tokens again soon. Its earmark lapses unless each token request is logged.

Only clients that can sleep get a direct answer. Even they may poll if the wait is short.
"""

from dataclasses import replace
from typing import Final

from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model.records import Outcome
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate, Throttled
from raftalloc.core.model.throttling.throttle_events import CallThrottled, RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.throttle import token_requests
from raftalloc.core.throttle.callers import provider_name
from raftalloc.core.throttle.sleepers import DEADLINE_SLACK_MS

_INCIDENTAL: Final = (
    # These identify the token request. `fresh` marks a holder's first.
    "sequence",
    "fresh",
    # These are measured from the time of the token request.
    "expires_ms",
    "claim_until_ms",
    "asleep_since_ms",
    "retry_after_ms",
    "earliest_ms",
    # The stored earmark stays in force. As in `sleepers.sleep_ms`, only `claim_depth` must match.
    "claim",
    # `_is_repeat` has its own checks for these.
    "reason",
    "charged",
    "rate_limited",
    "deadline_ms",
)
"""The fields that can differ between two token requests although the holder's wait is the same."""


def repeat_token_request(
    state: State, command: DrawRate, principal: str, now_ms: int
) -> RateDrawn | None:
    """Return the record that a token request would write, if it is only throttled again as before."""
    name = provider_name(state, command.caller, command.holder)
    previous = state.throttle.provider(name).holders.get(command.holder)
    # `previous.reason` is set if the last token request was throttled. `billing.keep` asks to keep a hold on a
    # budget, which needs renewing.
    if not (command.sleep and previous and previous.reason) or command.billing.keep:
        return None
    record, _ = _rehearse(
        token_requests.request_tokens(state, command, principal, now_ms), previous
    )
    return record


def repeat_acquire(
    state: State, command: AcquirePermit, principal: str, now_ms: int
) -> Throttled | None:
    """Return the reason that a waiting call stays asleep, or cannot be admitted in time."""
    if not (command.sleep and command.wait):
        return None
    name = provider_name(state, command.caller, command.permit_id)
    previous = state.throttle.provider(name).holders.get(command.permit_id)
    record, outcome = _rehearse(token_requests.acquire(state, command, principal, now_ms), previous)
    throttled = token_requests.throttled_by(outcome) if outcome else None
    if throttled is None:
        return None
    stays_asleep = record is not None
    # `earliest_ms` is a duration: the shortest possible wait.
    would_time_out = throttled.earliest_ms > command.timeout_ms
    return throttled if stays_asleep or would_time_out else None


def _rehearse(
    decision: Decision, previous: RateDrawn | None
) -> tuple[RateDrawn | None, Outcome | None]:
    """Run a decision without applying it, and return the repeated record, if any, and the outcome.

    Both are None if the decision is a rejection, or if any event would change the state.
    """
    record = None
    while True:
        try:
            event = next(decision)
        except StopIteration as stop:
            if isinstance(stop.value, Outcome):
                return record, stop.value
            return None, None
        if isinstance(event, RateDrawn) and previous and _is_repeat(event, previous):
            record = event
        # `CallThrottled` only feeds statistics, so it can be dropped. Any other event needs the log.
        elif not isinstance(event, CallThrottled):
            return None, None


def _is_repeat(record: RateDrawn, previous: RateDrawn) -> bool:
    """Return whether a new record describes the same wait, so that it need not be stored."""
    if not record.reason or record.charged or record.rate_limited or _lapses_unless_stored(record):
        return False
    # The deadline is recomputed from each token request's timeout, so it drifts by the time in transit.
    if abs(record.deadline_ms - previous.deadline_ms) > DEADLINE_SLACK_MS:
        return False
    # Copy the incidental fields from the old record, so that only the others are compared.
    incidental = {name: getattr(previous, name) for name in _INCIDENTAL}
    return replace(record, **incidental) == previous


def _lapses_unless_stored(record: RateDrawn) -> bool:
    """Return whether a record renews a polling holder's earmark, a hold or a fallback lease.

    A fallback lease is the right to use a share of the rate during an outage (see `fallback`).
    """
    is_polling = record.claim and not record.sleeps_for
    return bool(is_polling or token_requests.needs_renewal(record) or record.fallback_until_ms)
