"""Name the agents that hold the capacity which a rejected request needed."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.model.quantities import format_quantity
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.client.client import Client
    from raftalloc.client.model.results import Refusal

NAMES_MAX: Final = 3
LOOKUP_TIMEOUT_S: Final = 1.0


async def name_holders(client: Client, refusal: Refusal) -> Refusal:
    """Add the main holders among the oldest page of allocations, where leaked ones collect."""
    kind = refusal.field.removeprefix("resources.")
    request = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_LIVE)
    try:
        page = await client.allocator.list(request, timeout=LOOKUP_TIMEOUT_S)
    except RaftallocError:
        return refusal
    amounts: Counter[str] = Counter()
    unbounded: set[str] = set()
    for allocation in page.allocations:
        if kind in allocation.resources:
            amounts[allocation.agent_id] += allocation.resources[kind]
            if not (allocation.lease_ttl_ms or allocation.ends_ms):
                unbounded.add(allocation.agent_id)
    if not amounts:
        return refusal
    names = ", ".join(
        f"{agent} ({format_quantity(kind, amount)}{', no lease' if agent in unbounded else ''})"
        for agent, amount in amounts.most_common(NAMES_MAX)
    )
    return replace(refusal, message=f"{refusal.message}; holders of {kind} include {names}")
