"""Record the bills of token requests and permits, and hold their estimates against budgets.

A call's cost counts against rate limits, and its bill against budgets. A holder's meter has
cumulative totals, so a repeated report counts only once, and a budget hold. An itemized holder
sends its own totals. For any other, the bill is estimated from the cost.

A token request is billed in three steps:

1. `read_meter` charges its usage, and releases the part of the budget hold that it does not keep.
2. `FundedCalls` cuts the request down to what the budgets can pay for.
3. `FundedCalls.hold` adds what the rate limits then granted to the budget hold.

So spending plus budget holds covers the estimate of every admitted call. A permit uses
`FundedCalls.admit` in step 3, and `settle_permit` when its call ends.

Without the rule `billed_calls`, there are no meters, and budgets do not restrict calls.
"""

from collections.abc import Iterator, Sequence
from dataclasses import replace

from raftalloc.core.model.accounting.billing import (
    BUDGET_HELD,
    COSTED,
    TOKEN_DIMENSIONS,
    CallsBilled,
    cost_to_bill,
)
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling.throttle import (
    REQUESTS,
    AcquirePermit,
    DrawRate,
    SettlePermit,
    add_costs,
    is_caller_scope,
    max_costs,
    subtract_costs,
)
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.meters import advance_meter
from raftalloc.core.throttle import budgets
from raftalloc.core.throttle.allowed_models import check_model
from raftalloc.core.throttle.budget_queue import BudgetQueue
from raftalloc.core.throttle.callers import ALLOCATION_RANK, Route


def new_meter(route: Route, holder: str = "", principal: str = "") -> CallsBilled:
    """Return an empty meter for a route's payer. Without a holder, it serves only to look up budgets."""
    return CallsBilled(
        route.provider.name,
        holder,
        principal,
        route.model,
        route.agent_id,
        route.agent_type,
        route.workflow,
        allocated=route.rank == ALLOCATION_RANK and not route.owes_requests,
    )


def is_budgeted(state: State, route: Route) -> bool:
    """Return whether any budget can reject the calls on a route."""
    return (
        state.rules.billed_calls
        and bool(state.budgets.by_row)
        and budgets.is_budgeted(state, new_meter(route))
    )


def read_meter(
    state: State, route: Route | Rejection, command: DrawRate, renewed: RateDrawn
) -> Iterator[CallsBilled]:
    """Charge a token request's usage to the payer of its earlier grants, and keep only the hold that it renews.

    `renewed` is the token request's record before any new grant. `reported` and `estimated` below are the meter's
    new totals: the usage that the provider confirmed, and the usage that is only estimated.
    """
    meter = _find_meter(state, route, command, renewed)
    reading = command.billing
    if meter is None or command.sequence <= meter.sequence:  # Not billed, or billed already.
        return
    # A rejected token request by an unknown holder leaves no record, so what it would keep is charged instead.
    if isinstance(route, Rejection) and renewed.fresh:
        reported = reading.reported
        estimated = add_costs(reading.estimated, reading.keep)
        held: Vector = ()
    elif reading.itemized:
        reported = reading.reported
        estimated = reading.estimated
        held = reading.keep
    else:  # The holder sends no totals, so all is estimated from the rate limit's cost.
        reported = ()
        estimated = add_costs(meter.estimated_total, cost_to_bill(renewed.charged))
        held = cost_to_bill(renewed.held)
    accrued = reading.accrued if reading.start and held else ()
    has_progressed = accrued != meter.accrued
    if has_progressed:
        meter = replace(meter, accrued=accrued)
    known = (meter.reported_total, meter.estimated_total, meter.held)
    if has_progressed or (reported, estimated, held) != known:
        yield advance_meter(meter, reported, estimated, held, state.now_ms, command.sequence)
    elif (
        not isinstance(route, Rejection)
        and awaits_confirmation(meter, route.scopes)
        and (reading.confirmed_reported, reading.confirmed_estimated) == (reported, estimated)
    ):
        unchanged = advance_meter(meter, reported, estimated, held, state.now_ms, command.sequence)
        yield replace(unchanged, confirmed=True)


def awaits_confirmation(meter: CallsBilled, scopes: Sequence[str]) -> bool:
    """Return whether a meter could end with its holder, once the limiter has confirmed its totals.

    Confirming costs a token request, which pays only under a limit for each agent, where limiters come and go.
    A meter with estimates must stay, so that they can be corrected.
    """
    is_stored = meter.sequence > 0
    is_final = not (meter.held or meter.revocable)
    return (
        is_stored
        and is_final
        and meter.itemized
        and not meter.confirmed
        and any(map(is_caller_scope, scopes))
    )


def _find_meter(
    state: State, route: Route | Rejection, command: DrawRate, record: RateDrawn
) -> CallsBilled | None:
    """Return a holder's meter or a new one, or None if its calls are not billed."""
    if not state.rules.billed_calls:
        return None
    meter = state.meters.find(record.name, record.holder)
    reading = command.billing
    # A meter outlives its holder, so another principal may have taken the same holder ID since.
    if meter is None or meter.principal != record.principal:
        if isinstance(route, Rejection):
            return None
        meter = new_meter(route, record.holder, record.principal)
    if meter.itemized == reading.itemized:
        return meter
    # The meter is new or changes its mode, so it continues from the client's confirmed totals.
    return replace(
        meter,
        itemized=reading.itemized,
        reported_total=reading.confirmed_reported,
        estimated_total=reading.confirmed_estimated,
        revocable=(),  # Estimates from before this point can no longer be taken back.
    )


class FundedCalls:
    """The calls that a token request or permit asks for, as far as the budgets can pay for them.

    Attributes:
        rejection: Set if the first call cannot be paid for, or its model is not allowed.
        blocked: Set if it must wait for other calls' budget holds.
        may_queue: Whether it would take a place in that budget's queue.
        want: The largest grant to request from the rate limits.

    `need` is the smallest useful grant, and `extra` is the rest of `want`. Both are costs, and each has a
    matching bill.
    """

    def __init__(
        self,
        state: State,
        route: Route,
        command: DrawRate | AcquirePermit,
        principal: str,
        now_ms: int,
    ) -> None:
        self._state = state
        self._route = route
        if isinstance(command, DrawRate):
            holder = command.holder
            need = command.need
            self.want = max_costs(command.need, command.want)
            need_bill = command.billing.need
            want_bill = command.billing.want
            least = command.billing.least
        else:  # A permit is for one call, so it has no extra.
            holder = command.permit_id
            need = command.cost
            self.want = command.cost
            need_bill = command.usage
            want_bill = command.usage
            least = ()
        self.rejection = None
        self.blocked = None
        self.may_queue = state.rules.budget_queue and command.wait and bool(need)
        if not (state.rules.billed_calls and self.want):
            return  # Nothing will be billed or granted, so the fields below are never read.
        extra = subtract_costs(self.want, need)
        # `need` is paid for entirely or not at all. The extra calls are assumed to cost the same each.
        # If the client sent no bill, it is estimated from the cost.
        self._need_bill = need_bill or cost_to_bill(need)
        want_bill = want_bill or cost_to_bill(self.want)
        self._extra_bill = subtract_costs(want_bill, self._need_bill)
        self._needed_calls = _calls(need)
        # Extra tokens without requests count as one call.
        self._extra_calls = max(1, _calls(extra))
        self._payer = new_meter(route, principal=principal)
        forbidden = check_model(state, route.agent_type, route.model)
        self.rejection = forbidden or _check_escape(state, route, self._payer, want_bill)
        if self.rejection:
            return
        self._queue = BudgetQueue(state, route, holder, now_ms)
        funding = budgets.fund(
            state,
            self._payer,
            self._need_bill,
            self._extra_bill,
            self._extra_calls,
            least,
            queue=self._queue,
        )
        if isinstance(funding, Rejection):
            self.rejection = funding
            return
        self.blocked = funding.blocked
        self._margin = funding.margin
        self._wait = funding.wait
        self._is_partial = funding.calls < _calls(extra)
        self.want = add_costs(need, _scale(extra, funding.calls, self._extra_calls))

    def with_place(self, record: RateDrawn) -> RateDrawn:
        """Return a decided record with the holder's place in a budget's queue, if it takes one."""
        if not self.may_queue:
            return record
        if self._wait and record.reason == BUDGET_HELD:
            return self._queue.join(record, self._wait)
        return self._queue.stay(record) if record.granted and self._is_partial else record

    def hold(self, command: DrawRate, record: RateDrawn) -> Iterator[CallsBilled]:
        """Hold the estimates of the calls that a token request was granted."""
        if not record.granted:
            return
        meter = _find_meter(self._state, self._route, command, record)
        if meter is None:
            return
        if meter.itemized:
            granted_extra_calls = _calls(record.granted) - self._needed_calls
            extra_bill = _scale(self._extra_bill, granted_extra_calls, self._extra_calls)
            granted = add_costs(self._need_bill, extra_bill)
        else:
            granted = cost_to_bill(record.granted)
        accrued: Vector = ()
        if start := command.billing.start:
            accrued = add_costs(meter.accrued, _scale(start, _calls(record.granted), 1))
        payer = self._payer
        # Estimates that one payer was charged for must not be refunded to another.
        is_same_payer = _payer_of(meter) == _payer_of(payer)
        if not self._state.rules.held_rates:  # With it, one payer moves on and off its allocations.
            is_same_payer &= meter.allocated == payer.allocated
        # The meter passes to this token request's payer, and keeps its totals.
        yield replace(
            payer,
            holder=record.holder,
            principal=record.principal,
            itemized=meter.itemized,
            sequence=max(meter.sequence, command.sequence),
            granted=granted,
            held=add_costs(meter.held, granted),
            margin=self._margin,
            reported_total=meter.reported_total,
            estimated_total=meter.estimated_total,
            revocable=meter.revocable if is_same_payer else (),
            estimated_ms=meter.estimated_ms,
            accrued=accrued,
        )

    def admit(self, command: AcquirePermit, principal: str) -> Iterator[CallsBilled]:
        """Hold a granted permit's token estimate, or charge it if it has no `hold_ms`."""
        if not self._state.rules.billed_calls:
            return
        # The request itself is charged at once in either case.
        held: Vector = ()
        if command.hold_ms:
            held = tuple(
                (dimension, amount)
                for dimension, amount in self._need_bill
                if dimension != REQUESTS
            )
        charged = subtract_costs(self._need_bill, held)
        meter = new_meter(self._route, command.permit_id, principal)
        yield advance_meter(
            meter, reported=(), estimated=charged, held=held, now_ms=self._state.now_ms, sequence=0
        )


def settle_permit(state: State, command: SettlePermit) -> Iterator[CallsBilled]:
    """Replace an open permit's estimate with its bill.

    The bill comes from the first of these that applies: the usage that the client sent, nothing for a
    rejected call, the measured cost, and the estimate.
    """
    meter = state.meters.active.get((command.name, command.permit_id))
    feedback = command.feedback
    if meter is None:
        return
    estimate = add_costs(meter.estimated_total, meter.held)
    requests = tuple((dimension, amount) for dimension, amount in estimate if dimension == REQUESTS)
    if command.has_usage:
        # The request is billed even if the usage omits it. An empty usage cancels the whole bill.
        bill = max_costs(command.usage, requests) if command.usage else ()
        is_estimated = command.usage_estimated
    elif feedback.rate_limited or feedback.billing_error:  # The provider rejected the call.
        bill = ()
        is_estimated = False
    elif command.measured:
        bill = max_costs(cost_to_bill(command.used), requests)
        is_estimated = False
    else:
        bill = estimate
        is_estimated = estimate != requests  # The number of requests alone is exact.
    reported = () if is_estimated else bill
    estimated = bill if is_estimated else ()
    yield advance_meter(meter, reported, estimated, held=(), now_ms=state.now_ms, sequence=0)


def _payer_of(meter: CallsBilled) -> tuple[object, ...]:
    return meter.model, meter.agent, meter.agent_type, meter.workflow


def _check_escape(state: State, route: Route, payer: CallsBilled, bill: Vector) -> Rejection | None:
    """Reject a call that a budget would count if its agent type had a quota."""
    escape = route.escape
    if escape.cost and budgets.is_priced(state, payer):
        return escape.cost_rejection()
    if escape.limit_tokens or (escape.all_tokens and _uses_tokens(route, bill)):
        return escape.token_rejection()
    return None


def _uses_tokens(route: Route, bill: Vector) -> bool:
    """Return False for a call with neither a model nor tokens, such as one to a database."""
    return bool(route.model) or any(
        dimension in TOKEN_DIMENSIONS or dimension in COSTED for dimension, _ in bill
    )


def _calls(cost: Vector) -> int:
    """Return the number of requests in a cost."""
    return dict(cost).get(REQUESTS, 0)


def _scale(amounts: Vector, numerator: int, denominator: int) -> Vector:
    """Multiply by a fraction, rounding down and dropping zeros."""
    scaled = ((dimension, amount * numerator // denominator) for dimension, amount in amounts)
    return tuple((dimension, amount) for dimension, amount in scaled if amount)
