"""Name the agents that hold the capacity which a rejected or pending request needs."""

from __future__ import annotations

import os
import time
from collections import Counter, deque
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.model.quantities import format_quantity
from raftalloc.errors import RaftallocError
from raftalloc.values.times import format_duration

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftalloc.client.client import Client
    from raftalloc.client.model.results import Refusal

PROJECT_LABEL: Final = "mcp.project"
"""The directory that a coding agent works in, which its ID does not show."""
NAMES_MAX: Final = 3
LOOKUP_TIMEOUT_S: Final = 1.0
_PAGES_MAX: Final = 5
_OWN_GRANTS: Final[deque[tuple[int, int]]] = deque(maxlen=4096)
"""The latest grants to this process, whose handles may be gone. The time tells clusters apart."""
os.register_at_fork(after_in_child=_OWN_GRANTS.clear)


def record_own(allocations: Iterable[types_pb2.Allocation]) -> None:
    for each in allocations:
        _OWN_GRANTS.append((each.id, each.granted_ms))


async def name_holders(client: Client, refusal: Refusal) -> Refusal:
    """Add the main holders among the oldest page of allocations, where leaked ones collect."""
    kind = refusal.field.removeprefix("resources.")
    request = allocator_pb2.ListRequest(state=types_pb2.Allocation.STATE_LIVE)
    try:
        page = await client.allocator.list(request, timeout=LOOKUP_TIMEOUT_S)
    except RaftallocError:
        return refusal
    holders = describe_holders(page.allocations, kind)
    return replace(refusal, message=f"{refusal.message}; {holders}") if holders else refusal


async def find_holders(
    client: Client, kind: str, *, agent_id: str, agent_type: str = ""
) -> list[types_pb2.Allocation]:
    """Return the agent's own allocations and the oldest others, up to a page that has `kind`."""
    live = types_pb2.Allocation.STATE_LIVE
    request = allocator_pb2.ListRequest(state=live, agent_type=agent_type)
    found: dict[int, types_pb2.Allocation] = {}
    with suppress(RaftallocError):
        for _ in range(_PAGES_MAX):
            page = await client.allocator.list(request)
            found |= {each.id: each for each in page.allocations if kind in each.resources}
            request.page_after = page.next_page_after
            if found or not page.next_page_after:
                break
        if request.page_after:
            page = await client.allocator.list(
                allocator_pb2.ListRequest(state=live, agent_id=agent_id)
            )
            found |= {each.id: each for each in page.allocations}
    return list(found.values())


def describe_holders(
    allocations: Iterable[types_pb2.Allocation], kind: str, *, own: str = " in this process"
) -> str:
    """Name this process if it holds `kind`, and the largest other holders. Return "" for none."""
    own_grants = set(_OWN_GRANTS.copy())
    amounts: Counter[tuple[str, bool]] = Counter()
    unbounded = set()
    origins: dict[tuple[str, bool], str] = {}
    for allocation in allocations:
        if kind in allocation.resources:
            holder = allocation.agent_id, (allocation.id, allocation.granted_ms) in own_grants
            amounts[holder] += allocation.resources[kind]
            origins.setdefault(holder, _describe_origin(allocation))
            if not (allocation.lease_ttl_ms or allocation.ends_ms):
                unbounded.add(holder)
    names = []
    for holder, amount in sorted(amounts.most_common(), key=lambda each: not each[0][1])[
        :NAMES_MAX
    ]:
        agent, is_own = holder
        lease = ", no lease" if holder in unbounded else ""
        process = own if is_own else ""
        names.append(f"{agent} ({format_quantity(kind, amount)}{lease}{origins[holder]}){process}")
    return f"holders of {kind} include {', '.join(names)}" if names else ""


def _describe_origin(allocation: types_pb2.Allocation) -> str:
    """Give a coding agent's project and the age of its grant, which it may have forgotten."""
    if not (project := allocation.labels.get(PROJECT_LABEL)):
        return ""
    return f", project {project}, held for {format_age(allocation)}"


def format_age(allocation: types_pb2.Allocation) -> str:
    """Format the time since the grant, or a dash unless it is held."""
    if not allocation.granted_ms or allocation.ended_ms:
        return "-"
    now_s = int(time.time())  # noqa: TID251 - only for display
    age_s = max(1, now_s - allocation.granted_ms // 1000)
    return format_duration(age_s * 1000)
