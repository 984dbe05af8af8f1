"""Record the bills of draws and permits, and hold their estimates against budgets.

A draw is billed in three steps: `read_meter` charges its usage and returns unused holds, `Order`
cuts the request down to what the budgets can pay, and `Order.hold` covers what the limits granted.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from raftalloc.core.model.billing import CallsBilled, cost_to_bill
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttle import (
    REQUESTS,
    AcquirePermit,
    DrawRate,
    SettlePermit,
    add_costs,
    max_costs,
    subtract_costs,
)
from raftalloc.core.model.throttle_events import RateDrawn
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.meters import advance_meter
from raftalloc.core.throttle import budgets
from raftalloc.core.throttle.callers import ALLOCATION_RANK, Route


def new_meter(route: Route, holder: str = "", principal: str = "") -> CallsBilled:
    return CallsBilled(
        route.provider.name,
        holder,
        principal,
        route.model,
        route.agent_id,
        route.agent_type,
        route.workflow,
        route.rank == ALLOCATION_RANK,
    )


def is_budgeted(state: State, route: Route) -> bool:
    return (
        state.rules.billed_calls
        and bool(state.budgets.by_row)
        and budgets.is_budgeted(state, new_meter(route))
    )


def read_meter(
    state: State, route: Route | Rejection, command: DrawRate, renewed: RateDrawn
) -> Iterator[CallsBilled]:
    """Charge a draw's usage to the payer of its earlier grants, and keep only the holds that it renews."""
    meter = _find_meter(state, route, command, renewed)
    reading = command.billing
    if meter is None or command.sequence <= meter.sequence:
        return
    if isinstance(route, Rejection) and renewed.fresh:  # There will be no holder to keep a hold.
        totals: tuple[Vector, Vector, Vector] = (
            reading.reported,
            add_costs(reading.estimated, reading.keep),
            (),
        )
    elif reading.itemized:
        totals = reading.reported, reading.estimated, reading.keep
    else:
        totals = (
            (),
            add_costs(meter.estimated_total, cost_to_bill(renewed.charged)),
            cost_to_bill(renewed.held),
        )
    if totals != (meter.reported_total, meter.estimated_total, meter.held):
        yield advance_meter(meter, *totals, state.now_ms, command.sequence)


def _find_meter(
    state: State, route: Route | Rejection, command: DrawRate, record: RateDrawn
) -> CallsBilled | None:
    if not state.rules.billed_calls:
        return None
    meter = state.meters.find(record.name, record.holder)
    reading = command.billing
    if meter is None or meter.principal != record.principal:
        if isinstance(route, Rejection):
            return None
        meter = new_meter(route, record.holder, record.principal)
    if meter.itemized == reading.itemized:
        return meter
    return replace(
        meter,
        itemized=reading.itemized,
        reported_total=reading.confirmed_reported,
        estimated_total=reading.confirmed_estimated,
        revocable=(),
    )


class Order:
    """The calls that a draw or permit requests, as far as the budgets can pay for them.

    Attributes:
        rejection: Set if the first call cannot be paid for.
        blocked: Set if it must wait for other calls' holds.
        want: The largest grant to request from the rate limits.
    """

    def __init__(
        self, state: State, route: Route, command: DrawRate | AcquirePermit, principal: str
    ) -> None:
        self._state = state
        self._route = route
        if isinstance(command, DrawRate):
            need = command.need
            self.want = max_costs(command.need, command.want)
            needed = command.billing.need
            wanted = command.billing.want
        else:
            need = command.cost
            self.want = command.cost
            needed = command.usage
            wanted = command.usage
        self.rejection = None
        self.blocked = None
        if not (state.rules.billed_calls and self.want):
            return
        extra = subtract_costs(self.want, need)
        self._need = needed or cost_to_bill(need)
        self._extra = subtract_costs(wanted or cost_to_bill(self.want), self._need)
        self._first_calls, self._calls = _calls(need), max(1, _calls(extra))
        self._payer = new_meter(route, principal=principal)
        funding = budgets.fund(state, self._payer, self._need, self._extra, self._calls)
        if isinstance(funding, Rejection):
            self.rejection = funding
            return
        self.blocked = funding.blocked
        self._margin = funding.margin
        self.want = add_costs(need, _scale(extra, funding.calls, self._calls))

    def hold(self, command: DrawRate, record: RateDrawn) -> Iterator[CallsBilled]:
        """Hold the estimates of the calls that a draw was granted."""
        meter = _find_meter(self._state, self._route, command, record) if record.granted else None
        if meter is None:
            return
        if meter.itemized:
            calls = _calls(record.granted) - self._first_calls
            granted = add_costs(self._need, _scale(self._extra, calls, self._calls))
        else:
            granted = cost_to_bill(record.granted)
        payer = self._payer
        # Estimates that one payer was charged for must not be refunded to another.
        is_same = _payer_of(meter) == _payer_of(payer)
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
            revocable=meter.revocable if is_same else (),
            estimated_ms=meter.estimated_ms,
        )

    def admit(self, command: AcquirePermit, principal: str) -> Iterator[CallsBilled]:
        """Hold a granted permit's token estimate, or charge it if it has no `hold_ms`."""
        if self._state.rules.billed_calls:
            held = tuple(each for each in self._need if command.hold_ms and each[0] != REQUESTS)
            meter = new_meter(self._route, command.permit_id, principal)
            yield advance_meter(
                meter, (), subtract_costs(self._need, held), held, self._state.now_ms, 0
            )


def settle_permit(state: State, command: SettlePermit) -> Iterator[CallsBilled]:
    """Replace an open permit's estimate with its bill."""
    meter = state.meters.active.get((command.name, command.permit_id))
    feedback = command.feedback
    if meter is None:
        return
    estimate = add_costs(meter.estimated_total, meter.held)
    requests = tuple(each for each in estimate if each[0] == REQUESTS)
    if command.has_usage:
        bill = max_costs(command.usage, requests) if command.usage else ()
        is_estimated = command.usage_estimated
    elif feedback.rate_limited or feedback.billing_error:
        bill = ()
        is_estimated = False
    elif command.measured:
        bill = max_costs(cost_to_bill(command.used), requests)
        is_estimated = False
    else:
        bill = estimate
        is_estimated = estimate != requests
    reported, estimated = ((), bill) if is_estimated else (bill, ())
    yield advance_meter(meter, reported, estimated, (), state.now_ms, 0)


def _payer_of(meter: CallsBilled) -> tuple[object, ...]:
    return meter.model, meter.agent, meter.agent_type, meter.workflow, meter.allocated


def _calls(cost: Vector) -> int:
    return dict(cost).get(REQUESTS, 0)


def _scale(amounts: Vector, numerator: int, denominator: int) -> Vector:
    return tuple(
        (name, part) for name, amount in amounts if (part := amount * numerator // denominator)
    )
