"""JSON documents that describe quotas, pools and the fleet, in whole units such as cores and GB."""

import json
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import quotas_pb2
from raftalloc.client.model.results import PoolUtilization, QuotaUsage

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.api.v1 import pools_pb2, usage_pb2
    from raftalloc.client.client import Client

Document = dict[str, Any]

to_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False).encode


async def read_quotas(client: Client) -> tuple[list[Document], int]:
    """Return every quota, and the index of the log's last entry. The read is linearizable."""
    response = await client.quotas.list_quotas(quotas_pb2.ListQuotasRequest(with_implicit=True))
    return [_describe_quota(QuotaUsage(quota)) for quota in response.quotas], response.index


def _describe_quota(quota: QuotaUsage) -> Document:
    return {
        "name": quota.agent_type,
        "parent": quota.parent or None,
        "implicit": quota.implicit,
        "weight": quota.weight,
        "allocations": quota.allocations_count,
        "max_allocations": quota.allocations_max,
        "resources": {
            kind: {
                "unit": amounts.unit,
                "used": amounts.used,
                "max": amounts.limit,
                "nominal": amounts.nominal,
                "borrowed": amounts.borrowed,
                "lent": amounts.lent,
                "available": amounts.left,
            }
            for kind, amounts in quota.items()
        },
        "budgets": [
            {"kind": each.kind, "budget": each.budget, "spent": each.spent, "left": each.left}
            for each in quota.budgets
        ],
    }


def describe_pool(pool: pools_pb2.Pool) -> Document:
    return {
        "name": pool.spec.name,
        "nodes": pool.nodes_count,
        "providers": pool.providers_count,
        "dedicated_to": list(pool.spec.dedicated_to),
        "elastic": pool.HasField("size"),
        "resources": _describe_capacity(pool.kinds),
    }


def describe_fleet(fleet: usage_pb2.UtilizationResponse) -> Document:
    return {
        "nodes": fleet.nodes_total,
        "providers": fleet.providers_total,
        "allocations": fleet.active_allocations,
        "pending_requests": fleet.waiting_requests,
        "resources": _describe_capacity(fleet.kinds),
    }


def _describe_capacity(kinds: Iterable[usage_pb2.KindUtilization]) -> Document:
    return {
        kind: {
            "unit": amounts.unit,
            "capacity": amounts.capacity,
            "used": amounts.used,
            "reserved": amounts.reserved,
            "available": amounts.available,
        }
        for kind, amounts in PoolUtilization.of(kinds).items()
    }
