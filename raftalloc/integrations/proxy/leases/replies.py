"""Describe an allocation, and the caller's quotas, as JSON."""

from typing import TYPE_CHECKING

from raftalloc.api.gpu_cards import GpuCard, list_cards
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, quotas_pb2, usage_pb2
from raftalloc.client.handles.end_reasons import describe_termination
from raftalloc.client.handles.environment import job_variables
from raftalloc.client.handles.holders import describe_reason
from raftalloc.errors import Rejected
from raftalloc.integrations.proxy.leases.timing import find_end, renewal_delay_ms
from raftalloc.values.quantities import to_whole_units, vector_to_whole_units

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation, Rejection
    from raftalloc.client.client import Client
    from raftalloc.integrations.llm.payload import JsonObject


def describe_waiter(pending: Allocation, cause: Rejection | None) -> JsonObject:
    reply = _summarize(pending) | {"position": pending.position, "renew_in": 0}
    if cause is not None and cause.code:
        reply |= {"reason": cause.code, "message": describe_reason(cause)}
    return reply


async def describe_grant(
    client: Client, allocation: Allocation, suppliers: dict[str, str], *, is_renewed: bool
) -> JsonObject:
    """Describe a live allocation. `is_renewed` says that its lease has just begun."""
    cards = await _find_cards(client, allocation)
    now_ms = await _read_clock_ms(client, allocation, is_renewed=is_renewed)
    end = find_end(allocation)
    reply = _summarize(allocation) | {
        "fencing_token": allocation.fencing_token,
        "node": allocation.node_id or None,
        "cards": [
            {"index": each.index, "uuid": each.uuid or None, "model": each.model} for each in cards
        ],
        "suppliers": dict(allocation.suppliers),
        "environment": job_variables(allocation, cards, suppliers, caller={}),
        "renew_in": renewal_delay_ms(allocation, end, now_ms) / 1000,
        "expires_in": _seconds_until(allocation.expires_ms, now_ms),
        "ends_in": end and _seconds_until(end.at_ms, now_ms),
    }
    if end is not None and now_ms >= end.notice_ms:
        message = end.reason + describe_termination(allocation)
        reply |= {"state": "ending", "reason": end.reason, "message": message}
    return reply


async def describe_own(client: Client, principal: str) -> JsonObject:
    """List all allocations and pending requests of a principal."""
    found = client.allocator.list_all(allocator_pb2.ListRequest(principal=principal))
    listed = [_summarize(each) | {"workflow": each.workflow_id or None} async for each in found]
    return {"allocations": listed}


async def describe_status(client: Client, principal: str) -> JsonObject:
    """Describe the quotas and the capacity that the caller may see."""
    listed = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    utilization = await client.usage.utilization(usage_pb2.UtilizationRequest())
    return {
        "principal": principal,
        "quotas": [
            {
                "name": quota.agent_type,
                "allocations": quota.allocations_count,
                "waiting": listed.waiting_counts.get(quota.agent_type, 0),
                "resources": {each.kind: _describe_use(each) for each in quota.kinds},
            }
            for quota in listed.quotas
        ],
        "capacity": {
            each.kind: {
                "total": to_whole_units(each.kind, each.capacity),
                "free": to_whole_units(each.kind, each.available),
            }
            for each in utilization.kinds
        },
    }


def _summarize(allocation: Allocation) -> JsonObject:
    return {
        "id": allocation.id,
        "state": "waiting" if allocation.state == allocation.STATE_WAITING else "granted",
        "agent": allocation.agent_id,
        "quota": allocation.agent_type,
        "resources": vector_to_whole_units(allocation.resources),
    }


def _describe_use(use: quotas_pb2.QuotaUsage.Kind) -> JsonObject:
    limit = use.limit_now if use.HasField("limit_now") else use.limit
    return {
        "used": to_whole_units(use.kind, use.used),
        "limit": to_whole_units(use.kind, limit) if use.limited else None,
        "available": to_whole_units(use.kind, use.available) if use.bounded else None,
    }


async def _find_cards(client: Client, allocation: Allocation) -> list[GpuCard]:
    if not allocation.devices:
        return []
    request = fleet_pb2.ListNodesRequest(node_id=allocation.node_id)
    try:
        listed = await client.fleet.list_nodes(request)
    except Rejected as error:
        if error.code != "UNKNOWN_NODE":
            raise
        return []  # The node has moved to a pool that the caller cannot see, but the lease goes on.
    return [
        card
        for node in listed.nodes
        for number, card in enumerate(list_cards(node))
        if number in allocation.devices
    ]


async def _read_clock_ms(client: Client, allocation: Allocation, *, is_renewed: bool) -> int:
    """Return the cluster's time, from which this machine's may differ."""
    if (
        is_renewed and allocation.expires_ms != allocation.ends_ms
    ):  # An end shortens the last lease.
        return allocation.expires_ms - allocation.lease_ttl_ms
    return (await client.usage.utilization(usage_pb2.UtilizationRequest())).at_ms


def _seconds_until(at_ms: int, now_ms: int) -> float | None:
    return max(0, at_ms - now_ms) / 1000 if at_ms else None
