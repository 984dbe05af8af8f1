"""Check a charge against every rule on the path from its quota to the root.

Rules, in evaluation order:

    limit              used + held + booked + requested <= limit
    borrowing          requested <= available nominal and borrowable quota (`state.lending`)
    allocations        number of live allocations in the subtree
    agent              resources per agent; the nearest quota that sets a limit applies
    agent_allocations  allocations per agent, likewise
    budget             requested * duration <= budget remaining in this period

Soft quotas never reject. `report_soft_violations` records their violations after the grant.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from raftalloc.core.model import adjustments, rejections
from raftalloc.core.model.events import Granted
from raftalloc.core.model.quota_spec import ANY_NUMBER, SECOND_MS, QuotaPassed
from raftalloc.core.model.records import Blocker
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.quota import adjustment, burst
from raftalloc.core.quota.delegation import left_beside
from raftalloc.core.state.lending import NO_LIMIT, UNSET, Headroom
from raftalloc.core.state.root import State

LIMIT: Final = "limit"
BORROWING: Final = "borrowing"
ALLOCATIONS: Final = "allocations"
AGENT: Final = "agent"
AGENT_ALLOCATIONS: Final = "agent_allocations"
BUDGET: Final = "budget"
DELEGATION: Final = "delegation"
IN_TIME: Final = (BUDGET, DELEGATION)
"""Rules measured in unit-seconds."""
NEVER_MS: Final = 1 << 62
COUNTED: Final = (ALLOCATIONS, AGENT_ALLOCATIONS)
FIELDS: Final = {
    BORROWING: "borrowing",
    ALLOCATIONS: "count",
    AGENT: "agent_id",
    AGENT_ALLOCATIONS: "agent_id.count",
}
"""The rejection field for each rule. Limits use `resources.KIND`."""


@dataclass(frozen=True, slots=True)
class Charge:
    """A proposed quota charge that starts now.

    Attributes:
        parts: `(column, amount)` pairs for one member.
        until_ms: End time, or 0 for no end.
        request_id: The pending request, whose own preemption claim is ignored, or 0.
        priority: Determines burst eligibility. A negative value disables bursting.
    """

    agent_type: str
    agent_id: str
    parts: tuple[tuple[int, int], ...]
    members: int
    until_ms: int
    request_id: int = 0
    token: str = ""
    priority: int = -1


@dataclass(frozen=True, slots=True)
class Short:
    """A quota rule that a charge would violate.

    `free` is the amount that the rule still allows. `column` is -1 for allocation counts. Budget
    amounts are in unit-seconds.
    """

    rule: str
    row: int
    column: int
    asked: int
    free: int
    limit: int
    booked: int = 0


def shortages(state: State, charge: Charge) -> Iterator[Short]:
    """Yield every rule that currently blocks a charge, in evaluation order."""
    quotas = state.quotas
    chain = list(quotas.chain(quotas.charged_row(charge.agent_type)))
    yield from _over_limits(state, charge, chain)
    if quotas.allowances or charge.token:
        yield from beyond_limits(state, charge, chain)


def _over_limits(state: State, charge: Charge, chain: list[int]) -> Iterator[Short]:
    quotas = state.quotas
    for row in chain:
        if row in quotas.soft:
            continue
        for column, amount in charge.parts:
            limit = int(quotas.limit[row, column])
            if limit == NO_LIMIT:
                continue
            booked = booked_peak(state, row, column, state.now_ms, charge.until_ms)
            free, asked = quotas.free(row, column) - booked, amount * charge.members
            if free < asked and not burst.allows(
                state, charge.priority, row, column, limit - free + asked
            ):
                yield Short(LIMIT, row, column, asked, free, limit, booked)


def beyond_limits(state: State, charge: Charge, chain: list[int]) -> Iterator[Short]:
    """Check all rules except resource limits along `chain` (leaf first)."""
    if state.quotas.lending.active:
        yield from _not_lent(state, charge, chain)
    yield from _too_many(state, charge, chain)
    if state.quotas.holders.active:
        yield from too_much_for_an_agent(state, charge, chain)
    if state.tell_runs_apart or charge.token:
        yield from over_budget(state, charge, chain)


def _not_lent(state: State, charge: Charge, chain: list[int]) -> Iterator[Short]:
    """Yield the tightest violated borrowing bound, then the others from the leaf up."""
    for column, amount in charge.parts:
        asked = amount * charge.members
        found = available_until(state, chain, column, charge.until_ms, charge.request_id)
        if found.amount >= asked:
            continue
        yield unlent(state, found, column, asked)
        booked = booked_until(state, column, charge.until_ms, charge.request_id)
        for other in state.quotas.lending.bounds(chain, column, booked):
            if other.amount < asked and other.row != found.row:
                yield unlent(state, other, column, asked)


def available_until(
    state: State, chain: list[int], column: int, until_ms: int, request_id: int = 0
) -> Headroom:
    """Return the leaf's headroom until `until_ms`, net of reservations and claims."""
    booked = booked_until(state, column, until_ms, request_id)
    return state.quotas.lending.available(chain, column, booked)


def booked_until(
    state: State, column: int, until_ms: int, request_id: int = 0
) -> Callable[[int], int] | None:
    """Return a function from quota row to the amount booked or claimed in its subtree.

    The request's own claim is excluded. Return None if nothing is booked or claimed.
    """
    if not state.reservations.any_booked() and not state.promises.held:
        return None
    return lambda row: (
        booked_peak(state, row, column, state.now_ms, until_ms)
        + claimed(state, row, column, request_id)
    )


def claimed(state: State, row: int, column: int, request_id: int) -> int:
    """Return the quota claimed by other preemptors, less the amount their victims hold."""
    quotas, leases, kind = state.quotas, state.leases, state.kinds.names[column]
    total = 0
    for preemptor in state.promises.held:
        made = state.promises.by_id[preemptor].made
        amount = dict(made.demand).get(kind, 0) * made.members
        waiting = state.queue.requests[preemptor].queued
        if not amount or preemptor == request_id:
            continue
        if quotas.is_below(quotas.charged_row(waiting.agent_type), row):
            victims = [
                v
                for v in leases.victims.get(preemptor, ())
                if quotas.is_below(leases.get(v, "quota"), row)
            ]
            held = sum(a for v in victims for k, a, _ in leases.parts(v) if k == column)
            total += max(0, amount - held)
    return total


def window_short(
    state: State, charge: Charge, busy: Callable[[int, int], int], ahead: Callable[[int], int]
) -> Short | None:
    """Return the first borrowing or per-agent rule that blocks a reservation.

    `usage_in_window(row, column)` is the amount charged during the reservation, and
    `agent_booked(column)` is the total of the agent's other bookings. Allocation counts are not
    checked here.
    """
    quotas = state.quotas
    chain = list(quotas.chain(quotas.charged_row(charge.agent_type)))
    for column, amount in charge.parts:
        if quotas.lending.active:
            # Future private usage is unknown, so count every charge as load.
            load_of = partial(_of_column, busy, column)
            found = quotas.lending.available_with(chain, column, load_of)
            if found.amount < amount:
                return unlent(state, found, column, amount)
    for row, column, limit in quotas.holders.deciding(chain):
        amount = dict(charge.parts).get(column, 0)
        free = limit - held_by_agent(state, charge.agent_id, row, column) - ahead(column)
        if amount and free < amount and row not in quotas.soft:
            return Short(AGENT, row, column, amount, free, limit)
    return None


def _of_column(busy: Callable[[int, int], int], column: int, row: int) -> int:
    return busy(row, column)


def unlent(state: State, found: Headroom, column: int, asked: int) -> Short:
    """Describe a request that exceeds the borrowing headroom."""
    lending, row = state.quotas.lending, found.row
    own, borrowing = int(lending.quota[row, column]), int(lending.borrowing[row, column])
    limit = own if borrowing == NO_LIMIT else own + borrowing
    return Short(BORROWING, row, column, asked, found.amount, limit)


def _too_many(state: State, charge: Charge, chain: list[int]) -> Iterator[Short]:
    quotas = state.quotas
    for row in chain:
        most = quotas.allocations_max.get(row, ANY_NUMBER)
        free = most - quotas.allocations[row]
        if free < charge.members and row not in quotas.soft:
            yield Short(ALLOCATIONS, row, -1, charge.members, free, most)


def too_much_for_an_agent(state: State, charge: Charge, chain: list[int]) -> Iterator[Short]:
    """Yield the violated per-agent limits along `chain` (leaf first)."""
    quotas, asked = state.quotas, dict(charge.parts)
    for row, column, limit in quotas.holders.deciding(chain):
        if column in asked and row not in quotas.soft:
            free = limit - held_by_agent(state, charge.agent_id, row, column)
            if free < asked[column] * charge.members:
                yield Short(AGENT, row, column, asked[column] * charge.members, free, limit)
    count = quotas.holders.deciding_count(chain)
    if count is not None and count[0] not in quotas.soft:
        free = count[1] - held_by_agent(state, charge.agent_id, count[0], -1)
        if free < charge.members:
            yield Short(AGENT_ALLOCATIONS, count[0], -1, charge.members, free, count[1])


def over_budget(state: State, charge: Charge, chain: list[int]) -> Iterator[Short]:
    """Yield budgets that are exhausted, or that this charge alone would overrun.

    A charge without an end is checked only for exhaustion. The duration is capped at one budget
    period, which keeps the result stable between events.
    """
    yield from _over_delegation(state, charge, chain) if charge.token else ()
    delegation = state.delegations.open(charge.token)
    asked = dict(charge.parts)
    for row in chain:
        for account in state.budgets.by_row.get(row, ()) if row not in state.quotas.soft else ():
            amount, budget = asked.get(account.column, 0) * charge.members, account.budget
            span_ms = max(1, charge.until_ms - state.now_ms)
            needed = -(-amount * min(span_ms, budget.longest_ms) // SECOND_MS)
            left = account.left_at(state.now_ms)
            if delegation is None or account.budget.kind not in delegation.left:
                left = left_beside(state, row, account.column, left)
            left //= SECOND_MS
            if amount and left < needed:
                yield Short(BUDGET, row, account.column, needed, left, budget.amount)


def _over_delegation(state: State, charge: Charge, chain: list[int]) -> Iterator[Short]:
    """Check that the delegated budget covers the whole duration.

    A delegation that has ended or belongs to another quota has a balance of zero.
    """
    one = state.delegations.open(charge.token)
    row = state.quotas.row(one.made.quota) if one else chain[0]
    span_ms = charge.until_ms - state.now_ms if charge.until_ms else NEVER_MS
    for column, amount in charge.parts:
        kind = state.kinds.names[column]
        needed = -(-amount * charge.members * span_ms // SECOND_MS)
        if one is None or row not in chain:
            yield Short(DELEGATION, chain[0], column, needed, 0, 0)
        elif kind in one.left and one.left[kind] < needed * SECOND_MS:
            handed_on = dict(one.made.amounts)[kind]
            yield Short(DELEGATION, row, column, needed, one.left[kind] // SECOND_MS, handed_on)


def held_by_agent(state: State, agent_id: str, row: int, column: int) -> int:
    """Return an agent's usage in a subtree, or its allocation count if `column` is -1."""
    quotas = state.quotas
    holdings = [
        holding
        for below, holding in quotas.holders.of(agent_id).items()
        if quotas.is_below(below, row)
    ]
    if column < 0:
        return sum(holding.allocations for holding in holdings)
    return sum(holding.amounts.get(column, 0) for holding in holdings)


def booked_peak(state: State, row: int, column: int, from_ms: int, until_ms: int) -> int:
    """Return a subtree's peak booked amount in `[from_ms, until_ms)`; 0 means no end.

    Allocations that end before a reservation opens are not credited, so checks are conservative.
    Reservations need no clipping: intervals that overlap each other and the range share a point
    inside it.
    """
    if not state.reservations.any_booked():
        return 0
    kind = state.kinds.names[column]
    edges: list[tuple[int, int]] = []
    for reservation in state.reservations.booked():
        made = reservation.made
        amount = dict(made.demand).get(kind, 0)
        if not amount or not reservation.overlaps(from_ms, until_ms):
            continue
        if state.quotas.is_below(state.quotas.row(made.agent_type), row):
            edges += [(made.start_ms, amount), (made.end_ms, -amount)]
    peak = level = 0
    for _, change in sorted(edges):  # On a tie, ends (negative) sort before starts.
        level += change
        peak = max(peak, level)
    return peak


def never(state: State, charge: Charge) -> Short | None:
    """Return a rule that would block the charge even with zero usage, if any."""
    quotas = state.quotas
    chain = list(quotas.chain(quotas.charged_row(charge.agent_type)))
    for short in shortages(state, charge):
        match short.rule:
            case "borrowing":
                found = quotas.lending.potential(chain, short.column)
                if found.amount < short.asked:
                    own = unlent(state, found, short.column, short.asked)
                    return replace(own, free=short.free)
            case "limit":
                if burst.most_of(state, charge.priority, short.row, short.column) < short.asked:
                    return short
            case _:
                if short.limit < short.asked:
                    return short
    return None


def rejection(state: State, short: Short) -> Rejection:
    """Build a `QUOTA_EXCEEDED` or `BUDGET_EXCEEDED` rejection for a shortfall."""
    quotas = state.quotas
    name = quotas.names[short.row]
    if short.rule in IN_TIME:
        return _budget_rejection(state, short)
    if short.rule in COUNTED:
        counted = short.limit - short.free
        numbers = (("asked", short.asked), ("limit", short.limit), ("used", counted))
        return Rejection(rejections.QUOTA_EXCEEDED, FIELDS[short.rule], name, numbers)
    kind = state.kinds.names[short.column]
    asked = (f"asked.{kind}", min(short.asked, NUMBER_MAX))
    limit = (f"limit.{kind}", short.limit)
    if short.rule == BORROWING:
        lending, column = quotas.lending, short.column
        borrowing = int(lending.borrowing[short.row, column])
        used = (f"used.{kind}", int(lending.load[short.row, column]))
        own = (f"nominal.{kind}", int(lending.quota[short.row, column]))
        free = (f"free.{kind}", max(0, short.free))
        bound = () if borrowing == NO_LIMIT else ((f"borrowing_limit.{kind}", borrowing),)
        more = (asked, limit, used, own, free, *bound)
        return Rejection(rejections.QUOTA_EXCEEDED, FIELDS[BORROWING], name, more)
    used = (f"used.{kind}", short.limit - short.free)
    field = FIELDS.get(short.rule, f"resources.{kind}")
    return Rejection(rejections.QUOTA_EXCEEDED, field, name, (asked, limit, used))


def _budget_rejection(state: State, short: Short) -> Rejection:
    kind, name = state.kinds.names[short.column], state.quotas.names[short.row]
    numbers = (
        (f"asked_time.{kind}", min(short.asked, NUMBER_MAX)),
        (f"left_time.{kind}", max(0, short.free)),
        (f"budget_time.{kind}", short.limit),
    )
    field = "duration_ms" if short.rule == BUDGET else "terms.budget_token"
    return Rejection(rejections.BUDGET_EXCEEDED, field, name, numbers)


def blocker_of(state: State, short: Short) -> Blocker:
    """Convert a shortfall for an explanation. The kind is empty for allocation counts."""
    kind = state.kinds.names[short.column] if short.column >= 0 else ""
    name, asked = state.quotas.names[short.row], min(short.asked, NUMBER_MAX)
    code = rejections.BUDGET_EXCEEDED if short.rule in IN_TIME else rejections.QUOTA_EXCEEDED
    return Blocker(code, name, kind, asked, max(0, short.free), rule=short.rule)


def passed(state: State, granted: Granted) -> Iterator[QuotaPassed]:
    """Emit an event for each soft quota rule that is exceeded after a grant."""
    quotas, agent = state.quotas, granted.agent_id
    chain = list(quotas.chain(quotas.charged_row(granted.agent_type)))
    columns = [state.kinds.column(kind) for kind, _ in granted.demand]
    ident, workflow = granted.allocation_id, granted.workflow_id
    for row in (row for row in chain if row in quotas.soft):
        for rule, column, limit, used in _figures(state, chain, row, agent, columns):
            if used > limit:
                kind = state.kinds.names[column] if column >= 0 else ""
                name = quotas.names[row]
                yield QuotaPassed(ident, name, rule, kind, limit, used, agent, workflow)


def _figures(
    state: State, chain: list[int], row: int, agent_id: str, columns: Sequence[int]
) -> Iterator[tuple[str, int, int, int]]:
    """Yield `(rule, column, limit, used)` for each rule of one quota."""
    quotas = state.quotas
    borrowing = adjustment.amounts(state, row, adjustments.BORROWING)
    for column in columns:
        limit = int(quotas.limit[row, column])
        yield LIMIT, column, limit, quotas.taken(row, column)
        lending = quotas.lending
        closed = row == chain[-1] and lending.nominal[row, column] != UNSET
        name = state.kinds.names[column]
        if name in borrowing or (lending.active and closed):
            own = int(lending.quota[row, column]) + borrowing.get(name, 0)
            yield BORROWING, column, own, int(lending.load[row, column])
    if row in quotas.allocations_max:
        yield ALLOCATIONS, -1, quotas.allocations_max[row], quotas.allocations[row]
    for decides, column, limit in quotas.holders.deciding(chain):
        if decides == row and column in columns:
            yield AGENT, column, limit, held_by_agent(state, agent_id, row, column)
    count = quotas.holders.deciding_count(chain)
    if count is not None and count[0] == row:
        yield AGENT_ALLOCATIONS, -1, count[1], held_by_agent(state, agent_id, row, -1)
