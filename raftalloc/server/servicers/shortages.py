"""Add one line for each shortage to a reply: the resource, its holders and its pending requests."""

import asyncio
from hashlib import blake2b
from typing import TYPE_CHECKING, Final

from raftalloc.analytics.analysis.wording import (
    count_of,
    describe_names,
    describe_quantity,
    shorten_kind,
)
from raftalloc.api.v1 import types_pb2
from raftalloc.core.model.quantities import format_quantity, unit_scale
from raftalloc.core.model.rejections import NUMBER_MAX
from raftalloc.core.model.scheduling.constraints import format_constraint
from raftalloc.core.query.conditions import describe_conditions
from raftalloc.core.query.holders import largest_agent_types
from raftalloc.core.query.shortages import Survey, Waiters, supplier_pools
from raftalloc.core.quota import checks
from raftalloc.core.state.quotas.tenancy import Agent, agent_of
from raftalloc.server.servicers.holders import scan_holders
from raftalloc.values.times import format_duration

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from raftalloc.api.v1.queue_pb2 import GetQueueResponse
    from raftalloc.core.access.tenant_view import TenantView
    from raftalloc.core.model.events import Queued
    from raftalloc.core.query.holders import LargestAgentTypes, Shortage
    from raftalloc.core.query.shortages import Usage
    from raftalloc.core.state.root import State
    from raftalloc.service.fsm.engine import Engine

LINES_MAX: Final = 10
_PAUSE_SECONDS: Final = 0.005
"""A grant takes several turns of the event loop, and should not meet a slice at each."""
_SUPPLIERS_NAMED_MAX: Final = 3
_SUPPLIERS_LISTED_MAX: Final = 100
_HOLDERS_NAMED_MAX: Final = 3
_RULE_SUBJECTS: Final = {
    checks.BORROWING: "quota {} with borrowing",
    checks.AGENT: "per-agent limit of quota {}",
    checks.AGENT_ALLOCATIONS: "per-agent limit of quota {}",
    checks.BUDGET: "budget of quota {}",
    checks.WORKFLOW_BUDGET: "workflow budget of quota {}",
    checks.DELEGATION: "budget delegated from quota {}",
}


async def run_in_slices[Result](
    engine: Engine, steps: Callable[[State], Generator[None, None, Result]]
) -> Result:
    """Run a survey, and let other calls use the state between its slices.

    In one step, that of a long queue would hold up every grant for a tenth of a second.
    """
    state = engine.state
    fleet_version = state.fleet.version
    running = steps(state)
    while engine.state is state and state.fleet.version == fleet_version:
        try:
            next(running)
        except StopIteration as stop:
            result: Result = stop.value
            return result
        await asyncio.sleep(_PAUSE_SECONDS)
    return _finish(steps(engine.state))  # The rows that it has found may be out of date.


def _finish[Result](steps: Generator[None, None, Result]) -> Result:
    while True:
        try:
            next(steps)
        except StopIteration as stop:
            result: Result = stop.value
            return result


def add_to_queue(
    state: State, response: GetQueueResponse, view: TenantView | None, now_ms: int, supplier: str
) -> Generator[None]:
    """Add the shortages with the longest waits, optionally only those of one supplier.

    Only the last slice changes the response.
    """
    survey = Survey(state, view)
    yield from survey.examine()
    found = survey.shortages
    row = state.fleet.row(supplier)
    wanted = [each for each in found if not supplier or row in each.supplier_rows]
    listed = sorted(wanted, key=lambda each: found[each].waiters.oldest_ms)[:LINES_MAX]
    lines = []
    for each in listed:
        lines.append(_to_proto(state, survey, each, view and view.renewed(), now_ms))
        yield from survey.pause()
    response.shortages.extend(lines)
    others = survey.by_slot.keys() - {slot for each in listed for slot in found[each].slots}
    response.other_waiting_count = sum(survey.by_slot[slot].requests for slot in others)


def of_request(
    state: State, queued: Queued, view: TenantView | None, now_ms: int
) -> list[types_pb2.Shortage]:
    """Return the shortages of a pending or hypothetical request."""
    pending = state.queue.requests.get(queued.request_id)
    survey = Survey(state, view, pending.slot if pending else -1)
    _finish(survey.examine())
    shortages = survey.of_request(queued)[:LINES_MAX]
    agent = agent_of(state, queued)
    return [_to_proto(state, survey, each, view, now_ms, agent) for each in shortages]


def waiting_slots(
    state: State, view: TenantView | None, shortage_id: str
) -> Generator[None, None, set[int]]:
    """Return the buckets that wait for a shortage, which are none if it is over."""
    survey = Survey(state, view)
    yield from survey.examine()
    found = [each for each in survey.shortages if _identify(each) == shortage_id]
    return {slot for each in found for slot in survey.waiting_slots(each)}


def _identify(shortage: Shortage) -> str:
    models, _, sizes = shortage.cards
    names = shortage.kind, shortage.quota, shortage.rule, *models, *map(format_constraint, sizes)
    return blake2b("\n".join(names).encode() + shortage.suppliers, digest_size=6).hexdigest()


def _to_proto(
    state: State,
    survey: Survey,
    shortage: Shortage,
    view: TenantView | None,
    now_ms: int,
    agent: Agent | None = None,
) -> types_pb2.Shortage:
    """Build the line of a shortage. Under a per-agent limit, the requesting `agent` sees only its own waiters."""
    requester = agent.agent_id if agent else ""
    usage = survey.shortages[shortage].usage
    waiters = survey.shortages[shortage].waiters
    by_agent = survey.by_agent(shortage) if shortage.rule in checks.AGENT_RULES else {}
    if agent and shortage.rule in checks.AGENT_RULES:
        waiters = by_agent.get(agent, Waiters())
        by_agent = {agent: waiters} if waiters.requests else {}
    # Of two agents with as many requests, name the one that has waited longer.
    most = max(
        by_agent,
        key=lambda each: (by_agent[each].requests, -by_agent[each].oldest_ms),
        default=None,
    )
    line = types_pb2.Shortage(
        id=_identify(shortage),
        subject=_describe_subject(state, shortage),
        kind=shortage.kind,
        quota=shortage.quota,
        rule=shortage.rule,
        suppliers=[state.fleet.ids[row] for row in shortage.supplier_rows[:_SUPPLIERS_LISTED_MAX]],
        waiting_count=waiters.requests,
        longest_wait_ms=max(now_ms - waiters.oldest_ms, 0),
        partial=survey.is_partial,
        waiting_agents_count=len(by_agent),
        most_waiting_from=most.agent_id if most else "",
    )
    held_by = ""
    if shortage.rule in checks.BUDGET_RULES:  # A release would not help.
        amounts = f"too little {shortage.kind} left"
    elif shortage.rule in checks.AGENT_RULES:
        line.capacity = usage.capacity
        amounts = _describe_capacity(state, shortage, usage.capacity)
        if requester:
            own = shortage._replace(agent_id=requester)
            line.holders.CopyFrom(scan_holders(state, own, requester, view))
    else:
        numbers = usage.used, usage.capacity, usage.reserved
        line.used, line.capacity, line.reserved = (min(each, NUMBER_MAX) for each in numbers)
        amounts = _describe_usage(state, shortage, usage)
        line.holders.CopyFrom(scan_holders(state, shortage, requester, view))
        largest = largest_agent_types(state, shortage, view)
        line.most_held_by = next(iter(largest.names), "")
        kept = () if agent else line.holders.kept_cards  # An explanation has them as blockers.
        held_by = "; ".join((_describe_holders(shortage, largest), *kept))
    line.message = f"{line.subject}: {amounts}{_describe_waits(line, view)}{held_by}"
    return line


def _describe_subject(state: State, shortage: Shortage) -> str:
    if shortage.quota:
        return _RULE_SUBJECTS.get(shortage.rule, "quota {}").format(shortage.quota)
    fleet = state.fleet
    rows = shortage.supplier_rows.tolist()
    if len(rows) <= _SUPPLIERS_NAMED_MAX or not fleet.is_node[rows[0]]:
        names = [fleet.ids[row] + ("" if fleet.is_ready[row] else " (not ready)") for row in rows]
        return describe_names(sorted(names), _SUPPLIERS_NAMED_MAX)
    pool, *others = supplier_pools(state, shortage)
    return f"{len(rows):,} nodes" + (f" in pool {pool}" if pool and not others else "")


def _describe_usage(state: State, shortage: Shortage, usage: Usage) -> str:
    used = _format_amount(shortage.kind, usage.used)
    text = f"{used} of {_describe_capacity(state, shortage, usage.capacity)} in use"
    if usage.reserved:
        text += f" and {_format_amount(shortage.kind, usage.reserved)} reserved"
    if usage.out_of_service:
        text += f" and {_format_amount(shortage.kind, usage.out_of_service)} out of service"
    return text


def _describe_capacity(state: State, shortage: Shortage, amount: int) -> str:
    """Format an amount as `20 connections`, `8 A100 GPUs` or `100 GB of disk.ssd`."""
    if not shortage.kind:
        return count_of(amount, "allocation")
    kind, _, model = shortage.kind.partition(":")
    suppliers = (state.fleet.ids[row] for row in shortage.supplier_rows)
    models, _, sizes = shortage.cards
    text = describe_quantity(
        shorten_kind(kind, state.fleet, suppliers),
        _format_amount(kind, amount),
        model or " or ".join(models),
    )
    return f"{text} {describe_conditions('', sizes)}".rstrip()


def _describe_holders(shortage: Shortage, largest: LargestAgentTypes) -> str:
    """Name the largest holder, or all that tie. A quota's own agent type goes without saying."""
    if not largest.names or (shortage.quota and largest.names == (shortage.quota,)):
        return ""
    names = [name or "other tenants" for name in largest.names]
    verb = "held" if largest.hold_all else "most held"
    if len(names) == 1:
        return f"; {verb} by {names[0]}"
    if len(names) > _HOLDERS_NAMED_MAX:
        names[_HOLDERS_NAMED_MAX:] = [f"{len(names) - _HOLDERS_NAMED_MAX:,} more"]
    amount = _format_amount(shortage.kind, largest.amount)
    return f"; {verb} by {', '.join(names[:-1])} and {names[-1]}, {amount} each"


def _format_amount(kind: str, amount: int) -> str:
    if not kind:
        return str(amount)
    whole, _, decimals = format_quantity(kind, amount).partition(".")
    places = 1 if amount >= 10 * unit_scale(kind) else 3
    return f"{whole}.{decimals[:places]}".rstrip("0").rstrip(".")


def _describe_waits(line: types_pb2.Shortage, view: TenantView | None) -> str:
    if not line.waiting_count:
        return ""
    at_least = "at least " if line.partial else ""
    whose = " of yours" if view else ""
    longest = format_duration(max(line.longest_wait_ms // 1000, 1) * 1000)
    waiting = f", {at_least}{line.waiting_count:,}{whose} waiting"
    if line.waiting_agents_count > 1:
        agents = f"{line.waiting_agents_count:,} agents; most from {line.most_waiting_from}"
        return f"{waiting} from {agents}; longest {longest}"
    agent = f" from {line.most_waiting_from}" if line.most_waiting_from else ""
    return f"{waiting}{agent}, longest {longest}"
