"""Handle the `SetPrices`, `SetCalendar` and `ReportUse` commands."""

from hashlib import blake2b

from raftalloc.core.decide.allocations import Decision, build_ended_event, find_owned_allocation
from raftalloc.core.model import rejections
from raftalloc.core.model.accounting.costs import PricesSet, ReportUse, SetPrices, UseReported
from raftalloc.core.model.accounting.price_history import zone_at
from raftalloc.core.model.commands import Origin
from raftalloc.core.model.nested import encode_nested
from raftalloc.core.model.quotas.billing_calendar import CalendarSet, SetCalendar
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State


def digest_prices(prices: PricesSet) -> str:
    """Hash a price list in its stored form."""
    text = encode_nested.__wrapped__(prices)  # Its cache would keep every past list.
    return blake2b(text.encode(), digest_size=16).hexdigest()


def check_digest(state: State, command: SetPrices) -> Rejection | None:
    """Reject a change that was made to an outdated list."""
    if command.digest and command.digest != digest_prices(state.prices):
        return Rejection(rejections.PRICES_CHANGED, "digest")
    return None


def set_prices(state: State, command: SetPrices) -> Decision:
    if conflict := check_digest(state, command):
        return conflict
    yield PricesSet(
        command.prices,
        command.token_prices,
        command.currency,
        command.timezone,
        command.earlier_zones,
        has_layers=state.rules.layered_prices,
        rules13_until_ms=state.prices.rules13_until_ms,
    )
    return Outcome(DONE)


def set_calendar(state: State, command: SetCalendar) -> Decision:
    """Ignore an outdated command, and one during a pause, when periods do not renew. The leader tries again."""
    is_current = command.timezone == zone_at(state.prices, state.now_ms)
    if state.rules.zoned_budgets and is_current and not state.recovery.paused_index:
        yield CalendarSet(command.timezone, command.changes_ms, command.offsets_ms)
    return Outcome(DONE)


def report_use(state: State, command: ReportUse, origin: Origin) -> Decision:
    """Record an allocation's measured use together with its granted amounts."""
    row = find_owned_allocation(
        state, command.allocation_id, command.token, command.agent_id, origin
    )
    if isinstance(row, Rejection):
        return row
    allocations = state.allocations
    granted = {state.kinds.names[column]: amount for column, amount, _ in allocations.parts(row)}
    for kind, _ in command.used:
        if kind not in granted:
            return Rejection(rejections.KIND_NOT_HELD, f"used.{kind}", kind)
    age_ms = max(1, state.now_ms - allocations.get(row, "granted_ms"))
    owner = build_ended_event(state, row, "")  # Not emitted: it only supplies the owner's names.
    peak = dict(command.peak)
    yield UseReported(
        command.allocation_id,
        owner.agent_id,
        state.strings.text(allocations.get(row, "agent_type")),
        owner.workflow_id,
        owner.node_id,
        window_ms=min(command.window_ms or age_ms, age_ms),
        requested=tuple((kind, granted[kind]) for kind, _ in command.used),
        used=command.used,
        peak=tuple((kind, max(amount, peak.get(kind, 0))) for kind, amount in command.used),
    )
    return Outcome(DONE, command.allocation_id, 1)
