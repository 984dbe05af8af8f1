"""Build ExplainResponse messages: verdicts, blocker sets, remedies and past decisions.

A blocker is one reason why a request cannot start, and a blocker set is a minimal group that suffices
to block it. A remedy (`Change` in the API) is an action that removes blockers. The core finds them,
and this module words them.
"""

from itertools import chain
from typing import TYPE_CHECKING, Final

from raftalloc.analytics.analysis.wording import describe_names, describe_quantity, shorten_kind
from raftalloc.api.v1 import allocator_pb2
from raftalloc.core.codec.entries import decode_block
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import records
from raftalloc.core.model.commands import Origin
from raftalloc.core.model.events import AWAITING_NODE, Granted, Preempting
from raftalloc.core.model.quantities import (
    NODE,
    format_quantity,
    kind_scope,
    unit_scale,
)
from raftalloc.core.model.quotas.periods import COST, budget_unit, format_unit_seconds
from raftalloc.core.model.rejections import (
    POOL_DEDICATED,
    RESERVATION_EXHAUSTED,
)
from raftalloc.core.model.rejections.messages import NODES_NAMED_MAX
from raftalloc.core.query import views
from raftalloc.core.query.explanation import explain
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.migration import explain_move
from raftalloc.core.query.explanation.rivals import add_rivals, name_rivals
from raftalloc.core.query.holders import fleet_shortage
from raftalloc.core.query.own_reservations import find_drawable
from raftalloc.core.quota import checks, durations
from raftalloc.core.state.quotas.tree import ROOT
from raftalloc.server.convert import responses
from raftalloc.service.reads import decisions
from raftalloc.values.times import format_duration

if TYPE_CHECKING:
    from raftalloc.core.access.tenant_view import TenantView
    from raftalloc.core.model.commands import Allocate, Migrate
    from raftalloc.core.model.events import Queued
    from raftalloc.core.query.explanation.node_comparison import Candidate
    from raftalloc.core.state.root import State
    from raftalloc.service.reads.decisions import Decision

_REMEDIES: Final = {
    records.RAISE_QUOTA: "raise the quota {subject} by {amount}",
    records.RAISE_BUDGET: "raise the budget of {subject} by {amount}",
    records.FREE: "release {amount}{conditions} on {subject}",
    records.GROW: "add {amount} to {subject}",
    records.READY: "make {subject} ready",
    records.ADD: "add a node or provider{conditions} that has {amount}",
    records.FEWER: "reduce count by {count}",
    records.SHORTER: "reduce the duration to {duration} or less",
    records.DRAW: "draw from reservation {subject}: submit with reservation_id={subject} (`--reservation`)",
    records.ATTRIBUTE: "set the attribute {subject} on the nodes",
    records.UNTHROTTLE: "lower the measured {kind} use of {subject} to {percent:g}%",
    records.AHEAD: "{requests} ahead of it could take the resources first",
    records.OVERTAKING: "{requests} behind it may need the same nodes, providers or quota",
}
_SUBJECT_REMEDIES: Final = {
    records.FEWER: "reduce {subject} by {count}",
    records.AHEAD: "waiting {subject} are ahead of it ({count})",
}
"""Wordings that replace those in `_REMEDIES` if the change names a subject, such as `gang_min`."""
_QUOTA_RULE_REMEDIES: Final = {
    checks.BORROWING: "raise the borrowing limit of quota {subject} by {amount}",
    checks.ALLOCATIONS: "raise the allocation limit of quota {subject} by {allocations}",
    checks.AGENT: "raise the per-agent limit of quota {subject} by {amount}",
    checks.AGENT_ALLOCATIONS: "raise the per-agent allocation limit of quota {subject} by {allocations}",
    checks.WORKFLOW_BUDGET: "raise the workflow budget of {subject} by {amount}",
    checks.DELEGATION: "delegate another {amount} from the budget of {subject}",
}
"""Remedies for quota rules other than the resource limit and the budget."""
_ROOT_REMEDY: Final = "raise the nominal quota of {subject} by {amount}"
"""The root quota cannot borrow, so raising its borrowing limit would not help."""
_WITHHELD_REMEDY: Final = "end the processes that keep {amount}{conditions} withheld on {subject}"
_BLOCKER_MESSAGES: Final = {
    POOL_DEDICATED: "pool {subject} is dedicated to other quotas",
    AWAITING_NODE: "elastic pool {subject} can add a node for it, if `raftalloc autoscale` is running",
}


def for_request(
    state: State, command: Allocate, principal: str, index: int, view: TenantView | None = None
) -> allocator_pb2.ExplainResponse:
    """Explain the outcome that a request would have if submitted now."""
    result = explain.explain(state, command, principal=principal, view=view)
    if durations.check_request(state, command):  # No change to the fleet would admit it.
        return build_response(state, result, records.BlockerSets((), ()), index)
    if 0 < result.starting < result.members:
        fewer = records.Change(records.FEWER, "", "", result.members - result.starting)
        return build_response(state, result, records.BlockerSets((), (fewer,)), index)
    queued = as_queued(state, command, principal)
    return _respond(state, queued, result, _analyze(state, queued), index)


def as_queued(state: State, command: Allocate, principal: str) -> Queued:
    """Return a hypothetical request as it would be queued."""
    return to_queued(state, durations.with_default(state, command), Origin(principal))


def for_pending(
    state: State,
    request_id: int,
    index: int,
    view: TenantView | None = None,
    *,
    without_changes: bool = False,
    without_overtakers: bool = False,
) -> allocator_pb2.ExplainResponse | None:
    """Explain why a request is pending, or return None if it is not."""
    result = explain.explain_pending(state, request_id, view, without_overtakers=without_overtakers)
    if result is None:
        return None
    queued = state.queue.requests[request_id].queued
    if without_changes:
        causes = find_blocker_sets(state, queued, without_changes=True)
        return _respond(state, queued, result, causes, index)
    return _respond(state, queued, result, _analyze(state, queued), index)


def _respond(
    state: State,
    queued: Queued,
    result: records.Explanation,
    analysis: records.BlockerSets,
    index: int,
) -> allocator_pb2.ExplainResponse:
    """Build the response, and name the request's providers: the rest of the fleet may have plenty."""
    response = build_response(state, result, analysis, index)
    for blocker in chain(response.blockers, *(each.blockers for each in response.sets)):
        if blocker.code == explain.NO_PROVIDER and not blocker.alternative:
            rows = fleet_shortage(state, queued, blocker.kind).supplier_rows
            if providers := sorted(state.fleet.ids[row] for row in rows):
                blocker.message = _describe_providers(state, blocker, providers)
    return response


def _describe_providers(state: State, blocker: allocator_pb2.Blocker, providers: list[str]) -> str:
    kind = shorten_kind(blocker.kind, state.fleet, providers)
    requested = describe_quantity(kind, format_quantity(kind, blocker.asked))
    available = format_quantity(kind, blocker.available)
    names = describe_names(providers, NODES_NAMED_MAX)
    return f"{requested} requested, {available} available on {names}"


def _analyze(state: State, queued: Queued) -> records.BlockerSets:
    """Find the blocker sets and remedies, and the pending requests that would take what they free."""
    analysis = find_blocker_sets(state, queued)
    if analysis.sets and (reservation_id := find_drawable(state, queued)):
        draw = records.Change(records.DRAW, str(reservation_id), "", 0)
        return records.BlockerSets(analysis.sets, (draw,))
    return add_rivals(state, queued, analysis)


def for_migration(
    state: State, command: Migrate, index: int
) -> allocator_pb2.ExplainResponse | None:
    """Explain a proposed migration, or return None if the allocation is not live."""
    live = views.allocation(state, command.allocation_id)
    if live is None:
        return None
    result = explain_move(state, command.allocation_id, live.node_id, command.to)
    if result is None:
        return None
    return build_response(state, result.explanation, result.blocker_sets, index)


def explain_decision(
    state: State, block: bytes, sequence: int, view: TenantView | None = None
) -> bytes:
    """Explain event number `sequence` of a `block` of stored events, as a serialized ExplainResponse.

    `state` is the state before the block, and is modified. `view` limits what a tenant may see: if
    another tenant preempted its work, the response says only that. Raises InvalidRequest.
    """
    record = decisions.explain_decision(state, decode_block(block), sequence)
    if view is not None and not view.sees_request(record.request):
        full = _decision_to_proto(record)
        kept = ("event", "index", "at_ms", "subject", "node_id")
        decision = allocator_pb2.Decision(**{name: getattr(full, name) for name in kept})
        return allocator_pb2.ExplainResponse(
            index=record.index, decision=decision
        ).SerializeToString()
    response = build_response(state, record.explanation, record.blockers, record.index)
    response.decision.CopyFrom(_decision_to_proto(record))
    # A migration or reservation preempts under an internal claim ID, which callers cannot look up.
    # Report the ID of the migrating allocation or the reservation instead.
    if owner_id := state.waits.claims.get(response.decision.preemptor_id):
        response.decision.preemptor_id = owner_id
    if state.pools.is_eviction(response.decision.preemptor_id):
        # An eviction from a pool is not a request that could be looked up.
        response.decision.preemptor_id = 0
    return response.SerializeToString()


def build_response(
    state: State, result: records.Explanation, blocker_sets: records.BlockerSets, index: int
) -> allocator_pb2.ExplainResponse:
    """Convert an explanation, adding blocker sets and remedies unless the request fits."""
    response = responses.explanation_to_proto(result, index)
    if result.verdict == records.FITS_NOW:
        return response
    for blockers in blocker_sets.sets:
        response.sets.add(blockers=map(responses.blocker_to_proto, blockers))
    blockers_of_sets = (blocker_set.blockers for blocker_set in response.sets)
    for blocker in chain(response.blockers, *blockers_of_sets):
        blocker.message = _describe_blocker(blocker)
    for change in blocker_sets.changes:
        suppliers = [change.subject] if change.what in (records.FREE, records.GROW) else []
        response.changes.append(
            _change_to_proto(change, shorten_kind(change.kind, state.fleet, suppliers))
        )
    node_additions = [
        (message, change)
        for message, change in zip(response.changes, blocker_sets.changes, strict=True)
        if change.what == records.ADD and kind_scope(change.kind) == NODE
    ]
    # One node must have all the missing kinds, so only the first remedy says to add it.
    for message, change in node_additions[1:]:
        message.message = f"give the new node {_format_amount(change, change.kind)}"
    return response


def _describe_blocker(blocker: allocator_pb2.Blocker) -> str:
    """Return the blocker's message, reworded if its subject is a pool or a reservation."""
    if blocker.code == POOL_DEDICATED and not blocker.subject:
        return "some nodes are in pools that are dedicated to other quotas"
    if blocker.code == RESERVATION_EXHAUSTED and blocker.subject.isdecimal():
        return f"reservation {blocker.message}"
    if blocker.code in _BLOCKER_MESSAGES:
        return _BLOCKER_MESSAGES[blocker.code].format(subject=blocker.subject)
    return blocker.message


def _format_amount(change: records.Change, kind: str) -> str:
    """Format a remedy's amount: `3 cores`, `2 GB of memory`, or `1.5h of gpu` for a budget."""
    models = f" of model {' or '.join(change.models)}" if change.models else ""
    if change.card_mib:
        size_gb = -(-change.card_mib // unit_scale("memory"))
        return f"a GPU{models} with at least {size_gb} GB of memory"
    if change.what == records.RAISE_BUDGET:
        scale, unit = budget_unit(kind)
        # Three decimals are shown, and a truncated amount would fall short.
        step = 1 if kind == COST else -(-scale // 1000)
        amount = f"{format_unit_seconds(kind, change.amount + step - 1)} {unit}".rstrip()
        return f"{amount} of {kind}"
    return describe_quantity(kind, format_quantity(kind, change.amount)) + models


def _remedy_template(change: records.Change) -> str:
    """Return the most specific wording for a change."""
    if change.rule == checks.BORROWING and change.subject == ROOT:
        return _ROOT_REMEDY
    if change.rule == records.WITHHELD:
        return _WITHHELD_REMEDY
    if change.subject and change.what in _SUBJECT_REMEDIES:
        return _SUBJECT_REMEDIES[change.what]
    return _QUOTA_RULE_REMEDIES.get(change.rule, _REMEDIES[change.what])


def _change_to_proto(change: records.Change, shown_kind: str = "") -> allocator_pb2.Change:
    """Convert a remedy. `shown_kind` replaces the name of its kind in the amount."""
    kind = change.kind
    amount = _format_amount(change, shown_kind or kind) if kind else ""
    plural = "s" if change.amount > 1 else ""
    message = _remedy_template(change).format(
        subject=change.subject or "the fleet",
        amount=amount,
        count=change.amount,
        conditions=f" {change.conditions}" if change.conditions else "",
        duration=format_duration(change.amount).replace(" ", ""),
        allocations=f"{change.amount} allocation{plural}",
        requests=f"{change.amount:,} request{plural}",
        kind=kind,
        percent=change.amount / 10,  # From thousandths.
    )
    return allocator_pb2.Change(
        what=change.what,
        subject=change.subject,
        kind=kind,
        amount=change.amount,
        message=message + name_rivals(change.request_ids, change.amount),
        alternative=change.alternative,
        rule=change.rule,
        request_ids=change.request_ids,
    )


def _decision_to_proto(record: Decision) -> allocator_pb2.Decision:
    """Convert a decision. Several event types are decisions, and each has only some fields."""
    event = record.event
    request = record.request
    subject = getattr(event, "allocation_id", 0) or getattr(event, "request_id", 0)
    candidates = map(_candidate_to_proto, record.candidates)  # Best first.
    chosen = next(candidates, None)
    runner_up = next(candidates, None)
    event_quota = event.quota if isinstance(event, Preempting) else ""
    return allocator_pb2.Decision(
        event=type(event).__name__,
        index=record.index,
        at_ms=record.at_ms,
        subject=subject,
        agent_id=request.agent_id,
        node_id=getattr(event, "node_id", ""),
        runner_up_node_id=record.runner_up,
        resources=dict(event.demand if isinstance(event, Granted) else request.demand),
        waited_ms=getattr(event, "waited_ms", 0),
        preemptor_id=max(0, getattr(event, "preemptor", 0)),
        reservation_id=request.reservation_id,
        request_id=getattr(event, "request_id", 0),
        chosen=chosen,
        runner_up=runner_up,
        policy=record.candidates[0].policy if chosen else "",
        quota=record.quota or event_quota,
    )


def _candidate_to_proto(record: Candidate) -> allocator_pb2.Candidate:
    return allocator_pb2.Candidate(
        node_id=record.node_id,
        cost=record.cost,
        rules_broken=record.rules_broken,
        load=dict(record.load),
        measured=dict(record.measured),
    )
