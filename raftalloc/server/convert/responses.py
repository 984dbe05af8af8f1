"""Convert core records and outcomes to API messages. Core values need no validation.

A request for `count` allocations has that many *members*. A *blocker* is one reason why a request
cannot start.
"""

from dataclasses import replace
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from raftalloc.analytics.analysis.wording import describe_quantity
from raftalloc.api.node_values import from_layer
from raftalloc.api.v1 import (
    allocator_pb2,
    fleet_pb2,
    queue_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.core import work
from raftalloc.core.model import records, rejections
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.events import CORDONED, DRAINING, LOST, NODE_LOST, READY, QueueSet
from raftalloc.core.model.quantities import GPU, format_quantity, unit_scale
from raftalloc.core.model.quotas.periods import format_unit_seconds
from raftalloc.core.model.rejections.messages import describe_unready, suggest_return
from raftalloc.core.model.rejections.record import UnreadyNode
from raftalloc.core.model.scheduling.placement_spec import member_demands
from raftalloc.core.query import views
from raftalloc.core.query.explanation import preemption
from raftalloc.core.query.explanation.explain import AWAITED, NODE_NOT_READY, PROMISED, RESERVED
from raftalloc.core.query.rejection_details import add_rejection_details
from raftalloc.core.quota import checks, durations
from raftalloc.core.quota.checks import WORKFLOW_BUDGET
from raftalloc.server.status import rejection_to_proto
from raftalloc.service.reads.estimates import Outlook, get_estimate
from raftalloc.service.reads.forecast import UNKNOWN_REASONS

if TYPE_CHECKING:
    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.model.quantities import Vector
    from raftalloc.core.state.root import State
    from raftalloc.service.leader.proposer import ProposalResult
    from raftalloc.service.reads.forecast import Estimate
    from raftalloc.service.reads.history import FinishedRequest

_LIVE: Final = types_pb2.Allocation.STATE_LIVE
_WAITING: Final = types_pb2.Allocation.STATE_WAITING
_ENDED: Final = types_pb2.Allocation.STATE_ENDED
NODE_STATES: Final = {
    READY: fleet_pb2.Node.STATE_READY,
    CORDONED: fleet_pb2.Node.STATE_CORDONED,
    DRAINING: fleet_pb2.Node.STATE_DRAINING,
    LOST: fleet_pb2.Node.STATE_LOST,
}
_VERDICTS: Final = {
    records.FITS_NOW: allocator_pb2.ExplainResponse.VERDICT_FITS_NOW,
    records.MUST_WAIT: allocator_pb2.ExplainResponse.VERDICT_MUST_WAIT,
    records.NEVER_FITS: allocator_pb2.ExplainResponse.VERDICT_NEVER_FITS,
}
PRIORITIES: Final = {value: types_pb2.Priority.ValueType(value) for value in range(5)}
_BLOCKER_MESSAGES: Final = {
    "ELSEWHERE": "{subject} is the source node or the only allowed destination",
    "NOT_MIGRATABLE": "allocation {subject} cannot be migrated in its current state",
    "UNKNOWN_NODE": "node {subject} not found",
    "NO_ATTRIBUTE": "no node has the attribute {subject}",
}
"""Messages for blockers that are not described by a count of matching nodes."""


_RARE_FIELDS: Final = {
    "reservation_id": "reservation_id",
    "preempt_ms": "preempt_ms",
    "preemptor_id": "preemptor",
    "non_preemptible": "protected",
    "requeue": "requeue",
    "replacement_id": "replacement",
    "migrate_ms": "migrate_ms",
    "replaces_id": "replaces",
    "end_imposed": "end_imposed",
}
"""The fields of an Allocation message that are usually unset, with their names in the record."""
_get_rare_values: Final = attrgetter(*_RARE_FIELDS.values())


def allocation_to_proto(record: records.Allocation) -> types_pb2.Allocation:
    work.spend(25)
    message = types_pb2.Allocation()
    _fill_allocation(message, record)
    return message


def _fill_allocation(message: types_pb2.Allocation, record: records.Allocation) -> None:
    """Every grant passes through here, and even a default value takes time to set."""
    message.id = record.allocation_id
    message.request_id = record.request_id
    message.state = _allocation_state(record)
    message.agent_id = record.agent_id
    message.agent_type = record.agent_type
    message.workflow_id = record.workflow_id
    message.principal = record.principal
    message.priority = PRIORITIES[record.priority]
    message.node_id = record.node_id
    message.fencing_token = record.token
    message.granted_ms = record.granted_ms
    message.expires_ms = record.expires_ms
    message.ends_ms = record.ends_ms
    message.lease_ttl_ms = record.lease_ttl_ms
    message.index = record.index
    resources, suppliers = message.resources, message.suppliers
    for (kind, amount), supplier in zip(record.demand, record.suppliers, strict=True):
        resources[kind] = amount
        suppliers[kind] = supplier
    if record.devices:
        message.devices.extend(device_numbers(record.devices))
    if record.labels:
        message.labels.update(record.labels)
    if any(rare_values := _get_rare_values(record)):
        for field, value in zip(_RARE_FIELDS, rare_values, strict=True):
            if value:
                setattr(message, field, value)


def _allocation_state(record: records.Allocation) -> types_pb2.Allocation.State.ValueType:
    if record.preempt_ms:
        return types_pb2.Allocation.STATE_PREEMPTING
    if record.replacement:
        return types_pb2.Allocation.STATE_MIGRATING
    return _LIVE


def pending_to_proto(record: records.PendingRequestView) -> types_pb2.Allocation:
    """Represent a pending request as an Allocation whose id is the request id."""
    work.spend(25)
    return types_pb2.Allocation(
        id=record.request_id,
        request_id=record.request_id,
        state=_WAITING,
        agent_id=record.agent_id,
        agent_type=record.agent_type,
        workflow_id=record.workflow_id,
        principal=record.principal,
        priority=PRIORITIES[record.priority],
        resources=dict(record.demand),
        lease_ttl_ms=record.lease_ttl_ms,
        reservation_id=record.reservation_id,
        position=record.position,
        deadline_ms=record.deadline_ms,
        queued_ms=record.queued_ms,
        expires_ms=record.expires_ms,
        waiting_count=record.count - record.started,
        requeue=record.requeue,
        again_of=record.again_of,
        labels=dict(record.labels),
        index=record.index,
    )


def estimate_to_proto(
    record: Estimate, assumptions: tuple[str, ...] = ()
) -> types_pb2.StartEstimate:
    return types_pb2.StartEstimate(
        start_ms=record.start_ms,
        unknown=record.unknown,
        message=UNKNOWN_REASONS.get(record.unknown, ""),
        index=record.index,
        at_ms=record.at_ms,
        assumptions=assumptions,
    )


def outlook_to_proto(
    outlook: Outlook, request_id: int, *, with_assumptions: bool = True
) -> types_pb2.StartEstimate:
    """Convert a pending request's estimated start, with its likely range if there is one."""
    forecast, ranges = outlook
    assumptions = forecast.assumptions if forecast and with_assumptions else ()
    estimate = estimate_to_proto(get_estimate(forecast, request_id), assumptions)
    if ranges is not None:
        start_range = ranges.get(request_id)
        message = UNKNOWN_REASONS.get(start_range.unknown, "")
        estimate.likely.CopyFrom(types_pb2.StartRange(**start_range._asdict(), message=message))
    return estimate


def ended_to_proto(allocation_id: int, record: FinishedRequest) -> types_pb2.Allocation:
    """Convert an ended allocation or request read from the event store."""
    work.spend(25)
    source = record.granted or record.queued
    message = types_pb2.Allocation(
        id=allocation_id,
        state=_ENDED,
        end_reason=record.reason,
        ended_ms=record.ended_ms,
        index=record.index,
        replacement_id=record.replacement,
    )
    if record.terminated is not None:
        message.terminated_by = record.terminated.principal
        message.termination_reason = record.terminated.reason
    if source is None:
        return message
    message.request_id = source.request_id
    message.agent_id = source.agent_id
    message.agent_type = source.agent_type
    message.workflow_id = source.workflow_id
    message.principal = source.principal
    message.priority = PRIORITIES[source.priority]
    message.resources.update(dict(source.demand))
    message.lease_ttl_ms = source.lease_ttl_ms
    message.reservation_id = source.reservation_id
    if record.queued is not None:
        message.labels.update(dict(record.queued.terms.labels))
    if record.granted is not None:
        grant = record.granted
        message.labels.update(dict(grant.labels))
        message.node_id = grant.node_id
        message.suppliers.update(suppliers_by_kind(grant.demand, grant.suppliers))
        message.devices.extend(device_numbers(grant.devices))
        message.fencing_token = grant.token
        message.granted_ms = record.granted_ms
        message.expires_ms = grant.expires_ms
        message.ends_ms = grant.ends_ms
        message.end_imposed = grant.end_imposed
    return message


def ended_member_to_proto(
    command: Allocate,
    principal: str,
    allocation_id: int,
    outcome: records.Outcome,
    record: records.EndedRecord | None,
) -> types_pb2.Allocation:
    """Reconstruct an ended member of an earlier grant from the retried request.

    `outcome` is that of the first attempt. Its `subject` and `token` are those of the first member.
    """
    work.spend(25)
    # Members of one grant have consecutive ids and fencing tokens.
    member = allocation_id - outcome.subject
    return types_pb2.Allocation(
        id=allocation_id,
        request_id=outcome.subject,
        state=_ENDED,
        agent_id=command.agent_id,
        agent_type=command.agent_type,
        workflow_id=command.workflow_id,
        principal=principal,
        priority=PRIORITIES[command.priority],
        resources=dict(_member_demand(command, member)),
        fencing_token=outcome.token + member,
        lease_ttl_ms=command.lease_ttl_ms,
        reservation_id=command.reservation_id,
        index=outcome.index,
        end_reason=record.reason if record else "",
        ended_ms=record.ended_ms if record else 0,
    )


def _member_demand(command: Allocate, member: int) -> Vector:
    """Return the demand of a request's zero-based `member`, which in a gang depends on its role."""
    primary = command.demand
    if command.terms.gpu_memory_mib:  # The request does not tell which share was granted.
        primary = tuple((kind, amount) for kind, amount in primary if kind != GPU)
    members_so_far = 0
    for demand, count in member_demands(primary, command.count, command.terms.roles):
        members_so_far += count
        if member < members_so_far:
            return demand
    raise AssertionError(f"the request has no member {member}")


def suppliers_by_kind(demand: Vector, suppliers: tuple[str, ...]) -> dict[str, str]:
    """Map each resource kind to the node or provider that supplies it."""
    return {kind: supplier for (kind, _), supplier in zip(demand, suppliers, strict=True)}


def device_numbers(devices: Vector) -> list[int]:
    """Extract device numbers from (number as a string, units) pairs."""
    return [int(number) for number, _ in devices]


def _devices_to_proto(record: records.Node, *, with_processes: bool) -> list[fleet_pb2.Device]:
    devices = [
        fleet_pb2.Device(model=model, used=used, busy=number in record.busy_devices)
        for number, (model, used) in enumerate(record.devices)
    ]
    for number in record.cordoned_devices:
        devices[number].cordoned = True
    for card in record.withheld:
        devices[card.device].withheld = card.units
        devices[card.device].process = card.process if with_processes else ""
    return devices


def node_to_proto(record: records.Node, *, with_processes: bool = False) -> fleet_pb2.Node:
    work.spend(25 + 3 * len(record.discovered))
    return fleet_pb2.Node(
        node_id=record.node_id,
        provider=record.provider,
        state=NODE_STATES[record.state],
        capacity=dict(record.capacity),
        used=dict(record.used),
        reserved=dict(record.held),
        out_of_service=dict(record.out_of_service),
        devices=_devices_to_proto(record, with_processes=with_processes),
        attributes=dict(record.attributes),
        static=record.static,
        drain_deadline_ms=record.deadline_ms,
        allocations_count=record.allocations,
        measured=dict(record.measured),
        measured_until_ms=record.measured_until_ms,
        taints=dict(record.taints),
        soft_taints=dict(record.soft_taints),
        throttled=dict(record.throttled),
        discovered=from_layer(dict(record.discovered)) if record.discovered else None,
        overrides=record.overrides,
        moved=record.moved,
        maintenance=[
            fleet_pb2.MaintenanceWindow(
                reservation_id=number, start_ms=start_ms, end_ms=end_ms, open=is_open
            )
            for number, start_ms, end_ms, is_open in record.maintenance
        ],
    )


def kind_use_to_proto(use: records.KindUse) -> usage_pb2.KindUtilization:
    return usage_pb2.KindUtilization(
        kind=use.kind,
        capacity=use.capacity,
        used=use.used,
        reserved=use.held,
        available=use.available,
        scale=unit_scale(use.kind),
        measured=use.measured,
        measured_capacity=use.measured_capacity,
        out_of_service=use.out_of_service,
    )


def utilization_to_proto(
    record: records.Utilization, index: int, at_ms: int
) -> usage_pb2.UtilizationResponse:
    return usage_pb2.UtilizationResponse(
        kinds=map(kind_use_to_proto, record.kinds),
        active_allocations=record.allocations_live,
        waiting_requests=record.requests_waiting,
        nodes_ready=record.nodes_ready,
        nodes_total=record.nodes_total,
        providers_total=record.providers_total,
        index=index,
        at_ms=at_ms,
    )


def explanation_to_proto(record: records.Explanation, index: int) -> allocator_pb2.ExplainResponse:
    return allocator_pb2.ExplainResponse(
        verdict=_VERDICTS[record.verdict],
        blockers=[blocker_to_proto(blocker) for blocker in record.blockers],
        nodes_count=record.nodes,
        filtered=dict(record.filtered),
        feasible_count=record.feasible,
        chosen_node_id=record.chosen,
        imposed_end_ms=record.imposed_end_ms,
        reservation_id=record.reservation_id,
        members_count=record.members,
        starting_count=record.starting,
        position=record.position,
        index=index,
        alternative=record.alternative,
        levels=_share_levels(record.levels),
        shortage_share_of=record.resource_share.subject if record.resource_share else "",
        shortage_levels=_share_levels(
            record.resource_share.levels if record.resource_share else ()
        ),
        bursts=[
            allocator_pb2.Burst(quota=name, until_ms=until_ms) for name, until_ms in record.bursts
        ],
        rules=[
            allocator_pb2.QuotaRule(
                quota=quota,
                name=use.name,
                steps=use.steps,
                until_ms=use.until_ms,
                due_ms=use.due_ms,
            )
            for quota, use in record.rules
        ],
        never=rejection_to_proto(record.never) if record.never is not None else None,
    )


def _share_levels(levels: tuple[tuple[str, int], ...]) -> list[allocator_pb2.ShareLevel]:
    return [allocator_pb2.ShareLevel(quota=name, share_millionths=share) for name, share in levels]


def blocker_to_proto(record: records.Blocker) -> allocator_pb2.Blocker:
    """Convert a blocker and add a readable message."""
    message = _describe_blocker(record)
    if record.rule in (checks.AGENT, checks.AGENT_ALLOCATIONS) and not record.message:
        message += " for this agent"
    return allocator_pb2.Blocker(
        code=record.code,
        subject=record.subject,
        kind=record.kind,
        asked=record.requested,
        available=record.available,
        message=message,
        alternative=record.alternative,
        rule=record.rule,
        nodes=record.nodes,
    )


def _describe_blocker(record: records.Blocker) -> str:
    """Word a blocker. Its `rule` names a quota rule, or a detail that depends on its `code`."""
    subject = record.subject or "the fleet"
    quota_or_capacity = "quota" if record.rule else "capacity"
    if record.message:
        return record.message
    if record.rule in checks.COUNT_RULES:
        return f"{subject}: {record.requested} requested, {record.available} more allowed at a time"
    if record.code == RESERVED:
        return f"a reservation needs the free {quota_or_capacity} before this request would end"
    if record.code == NODE_NOT_READY:
        nodes = [UnreadyNode(subject, record.rule)]
        return f"{describe_unready(nodes)}: {suggest_return(nodes)}"
    if record.code == NODE_LOST:
        return f"allocations on lost node {subject} keep their quota and provider capacity until they end"
    if record.code == rejections.RESERVATION_NOT_OPEN:
        return f"reservation {subject} is not open"
    if record.code == rejections.RESERVATION_AT_RISK:
        return f"{subject} cannot serve the reservation at present"
    if record.code == preemption.PREEMPTION:
        return preemption.MESSAGES[record.rule].format(subject=record.subject)
    if record.code == rejections.SCHEDULING_PAUSED:
        return "scheduling is paused for recovery until an operator runs `raftalloc admin resume`"
    if record.code == rejections.NODE_THROTTLED:
        return "nodes throttled for high CPU or memory use accept only critical requests"
    if record.code == AWAITED:
        return "the free capacity is held for a migration or reservation that is waiting for it"
    if record.code == PROMISED:
        owner = f"pending request {record.subject}" if record.subject else "a pending request"
        return f"the free {quota_or_capacity} is held for {owner}"
    return _describe_shortage(record, subject)


def _describe_shortage(record: records.Blocker, subject: str) -> str:
    """Describe a blocker that compares a requested amount with an available one."""
    if not record.kind and record.requested == 1:  # The request needs one matching node.
        return _describe_node_filter(record)
    if record.code == rejections.BUDGET_EXCEEDED:
        requested = format_unit_seconds(record.kind, record.requested)
        left = format_unit_seconds(record.kind, record.available)
        budget = "workflow's budget" if record.rule == WORKFLOW_BUDGET else "budget"
        if requested == left or not record.available:
            return f"{subject}: the {budget} of {record.kind} is spent or committed to running work"
        return f"{subject}: {requested} of {record.kind} requested, {left} left in the {budget}"
    if not record.kind:
        return f"{subject}: {record.requested} needed, {record.available} available"
    requested = format_quantity(record.kind, record.requested)
    available = format_quantity(record.kind, record.available)
    amount = describe_quantity(record.kind, requested)
    if record.nodes and record.available < record.requested:
        models = f"{record.subject}: " if record.subject else ""
        return f"{models}{amount} requested, {available} available on nodes {record.nodes}"
    if record.available >= record.requested:  # This kind ruled out only some nodes.
        return (
            f"{amount} requested, which some nodes lack; the most free on one node is {available}"
        )
    return f"{subject}: {amount} requested, {available} available"


def _describe_node_filter(record: records.Blocker) -> str:
    """Describe a node filter and how many nodes pass it but fail another check."""
    if record.code in _BLOCKER_MESSAGES:
        return _BLOCKER_MESSAGES[record.code].format(subject=record.subject)
    if record.nodes:
        verb = "match" if record.available > 1 else "matches"
        return f"it needs a node {record.nodes} ({record.available or 'none'} {verb})"
    rule = record.code.lower().replace("_", " ")
    if record.subject:
        rule += f" {record.subject}"
    if not record.available:
        return f"{rule}: no node matches"
    plural = "nodes match but fail" if record.available > 1 else "node matches but fails"
    return f"{rule}: {record.available} {plural} other requirements"


def queue_settings_to_proto(record: QueueSet) -> queue_pb2.QueueSettings:
    return queue_pb2.QueueSettings(
        order=queue_pb2.QueueSettings.Order.ValueType(record.order),
        ageing_ms=record.ageing_ms,
        backfill=queue_pb2.QueueSettings.Backfill.ValueType(record.backfill),
        backfill_depth=record.depth,
        preemption=queue_pb2.QueueSettings.Preemption.ValueType(record.preemption),
        grace_ms=record.grace_ms,
        min_run_ms=record.min_run_ms,
        preemptions_per_hour=record.per_hour,
        half_life_ms=record.half_life_ms,
        reset=queue_pb2.QueueSettings.Reset.ValueType(record.reset + 1),  # The API's 0 is unset.
        past_weight=record.past_weight,
        cpu_threshold=record.cpu_threshold,
        memory_threshold=record.memory_threshold,
        lost_timeout_ms=record.lost_timeout_ms,
        reclaim=queue_pb2.QueueSettings.Reclaim.ValueType(record.reclaim),
    )


def queue_row_to_proto(record: records.QueueRow) -> queue_pb2.ListQueueResponse.Row:
    return queue_pb2.ListQueueResponse.Row(
        request=pending_to_proto(record.request),
        standing=record.priority_class,
        share_millionths=record.share_millionths,
        shortage_share_of=record.resource_share.subject if record.resource_share else "",
        shortage_share_millionths=record.resource_share.levels[-1][1]
        if record.resource_share
        else 0,
        promised_start_ms=record.planned_start_ms,
        held_until_ms=record.held_until_ms,
        claim=record.claim,
    )


def queued_to_proto(
    record: records.PendingRequestView, outcome: records.Outcome
) -> allocator_pb2.Queued:
    """Describe the part of a request that is still pending."""
    reason = rejection_to_proto(outcome.rejection) if outcome.rejection else None
    return allocator_pb2.Queued(
        request_id=record.request_id,
        waiting_count=record.count - record.started,
        position=record.position,
        deadline_ms=record.deadline_ms,
        why=reason,
        expires_ms=record.expires_ms,
    )


def allocate_response(
    state: State,
    envelope: CommandEnvelope,
    result: ProposalResult,
    row: int,
    pending: records.PendingRequestView | None = None,
) -> allocator_pb2.AllocateResponse:
    """Build the granted, queued or rejected response for the command at `row` of `result`.

    Pass `pending` if the request has already been looked up.
    """
    work.spend()
    outcome = result.outcomes[row]
    assert isinstance(envelope.command, Allocate)
    if outcome.rejection is not None:
        outcome = replace(
            outcome, rejection=add_rejection_details(state, envelope, outcome.rejection)
        )
    response = allocator_pb2.AllocateResponse(
        index=outcome.index or result.index, replayed=outcome.replayed
    )
    if outcome.rejection is not None and outcome.status == records.REJECTED:
        response.rejected.CopyFrom(rejection_to_proto(outcome.rejection, may_wait=True))
        return response
    pending = pending or views.pending_request(state, outcome.subject)
    if outcome.status == records.QUEUED:
        response.queued.request_id = outcome.subject
        if pending is not None:
            response.queued.CopyFrom(queued_to_proto(pending, outcome))
        elif outcome.rejection is not None and not outcome.replayed:
            response.queued.why.CopyFrom(rejection_to_proto(outcome.rejection))
        return response
    live = result.granted[row]
    members = response.granted.allocations
    if len(live) == outcome.count:
        for allocation in work.counted(live, 25):
            _fill_allocation(members.add(), allocation)
    else:
        members.extend(work.counted(_grant_members(state, envelope, outcome, live), 3))
    command = durations.with_default(state, envelope.command)
    if not (command.duration_ms or command.reservation_id):
        # The request asked for no end, so any end was imposed to make way for a reservation.
        # The exception is a request that names its own reservation, and ends with it.
        ends = [member.ends_ms for member in live if member.ends_ms]
        response.granted.imposed_end_ms = 0 if command.reservation else min(ends, default=0)
    if pending is not None:  # Only some members have started.
        response.granted.queued.CopyFrom(queued_to_proto(pending, outcome))
    return response


def _grant_members(
    state: State,
    envelope: CommandEnvelope,
    outcome: records.Outcome,
    live: tuple[records.Allocation, ...],
) -> list[types_pb2.Allocation]:
    """Return all members of a grant for a retry, when some have already ended."""
    assert isinstance(envelope.command, Allocate)
    by_id = {allocation.allocation_id: allocation for allocation in live}
    members = []
    for allocation_id in range(outcome.subject, outcome.subject + outcome.count):
        if allocation_id in by_id:
            members.append(allocation_to_proto(by_id[allocation_id]))
        else:
            tombstone = views.tombstone(state, allocation_id)
            principal = envelope.origin.principal
            members.append(
                ended_member_to_proto(
                    envelope.command, principal, allocation_id, outcome, tombstone
                )
            )
    return members
