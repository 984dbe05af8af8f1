"""Detect a request that waits for the `with` block or the `raftalloc run` job around it."""

import asyncio
import logging
import os
import re
import weakref
from collections import Counter
from contextlib import aclosing, suppress
from contextvars import ContextVar
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.gpu_cards import MEMORY_ATTRIBUTE
from raftalloc.api.v1 import allocator_pb2, fleet_pb2, types_pb2
from raftalloc.client.handles.pinning import is_pinned_to_host
from raftalloc.client.model.results import Refusal
from raftalloc.core.model.quantities import format_quantity
from raftalloc.core.model.resources.sum_kinds import amount_against, sum_kind_of
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftalloc.client.client import Client
    from raftalloc.client.handles.request_context import RequestContext
    from raftalloc.client.handles.tracking import AllocationTracker

JOBS_VARIABLE: Final = "RAFTALLOC_ENCLOSING_ALLOCATIONS"
"""`ID:TOKEN` for each enclosing job. The token guards against an equal ID in another cluster."""
ENCLOSING_ID: Final = "enclosing_allocation"
"""The entry in a rejection's `numbers` that marks a deadlock."""
WARNING_DELAY_S: Final = 1.0
_LOOKUP_TIMEOUT_S: Final = 10.0
_NODES_PER_PAGE: Final = 100
_COUNT: Final = ""
"""In place of a kind, the number of allocations."""
_BLOCKS: Final[ContextVar[tuple[weakref.ref[AllocationTracker], ...]]] = ContextVar(
    "raftalloc_blocks", default=()
)

_log = logging.getLogger(__name__)


def enter_block(trackers: Sequence[AllocationTracker]) -> None:
    """Record that the current context holds these allocations until they are released."""
    for tracker in trackers:
        tracker.has_block = True
    _BLOCKS.set(tuple(map(weakref.ref, (*_entered_blocks(), *trackers))))


def leave_block(trackers: Sequence[AllocationTracker]) -> None:
    """Record that these allocations have passed to work that runs beside the current context."""
    _BLOCKS.set(tuple(weakref.ref(each) for each in _entered_blocks() if each not in trackers))


def enclosing_tokens() -> dict[int, int]:
    """Return the fencing tokens of the enclosing allocations by ID."""
    jobs = re.findall(r"(\d{1,18}):(\d{1,18})", os.environ.get(JOBS_VARIABLE, ""))
    tokens = {int(allocation_id): int(token) for allocation_id, token in jobs}
    return tokens | {each.message.id: each.message.fencing_token for each in _open_blocks()}


def tokens_of_blocks(agent_id: str) -> dict[int, int]:
    """Return the fencing tokens of an agent's enclosing blocks by ID."""
    held = (each.message for each in _open_blocks())
    return {each.id: each.fencing_token for each in held if each.agent_id == agent_id}


def is_in_block_of(allocation_id: int) -> bool:
    """Return whether the current context has entered an allocation's block, even if it has been lost since."""
    return any(
        (tracker := each()) and tracker.message.id == allocation_id for each in _BLOCKS.get()
    )


def _entered_blocks() -> list[AllocationTracker]:
    """Return the blocks that are still open, including those whose grant is lost."""
    return [tracker for each in _BLOCKS.get() if (tracker := each()) and not tracker.is_given_up]


def _open_blocks() -> list[AllocationTracker]:
    return [tracker for each in _BLOCKS.get() if (tracker := each()) and tracker.is_held]


async def find_allocations(client: Client, tokens: Mapping[int, int]) -> list[types_pb2.Allocation]:
    """Return the cluster's live allocations that have these IDs and fencing tokens."""
    found = await client.allocator.get_many(list(tokens))
    return [each for each in found if each and each.fencing_token == tokens[each.id]]


async def warn_of_deadlock(
    client: Client, request: allocator_pb2.AllocateRequest, context: RequestContext
) -> None:
    """Warn if a request still waits after a moment, for capacity that its caller holds.

    The wait goes on, because another task may release the allocation or add a node.
    """
    await asyncio.sleep(WARNING_DELAY_S)
    if request.HasField("local"):
        await context.replied.wait()
    placed = context.as_placed(request)
    if deadlock := await name_deadlock(client, placed, Refusal("NO_CAPACITY", "")):
        _log.warning("a request of agent %s is waiting: %s", request.agent_id, deadlock)


async def name_deadlock(
    client: Client,
    request: allocator_pb2.AllocateRequest,
    refusal: Refusal,
    tokens: Mapping[int, int] | None = None,
) -> Refusal | None:
    """Reword a shortage that would remain if everyone but the caller released, or return None.

    Pass the request as the leader placed it. `tokens` names the caller's allocations, which are the
    enclosing ones by default.
    """
    is_shortage = refusal.code in ("NO_CAPACITY", "QUOTA_EXCEEDED")
    has_alternatives = request.terms.alternatives or request.gpu_memory_mib
    if not is_shortage or has_alternatives or not (tokens := tokens or enclosing_tokens()):
        return None
    with suppress(RaftallocError, TimeoutError):  # The plain rejection is still right.
        async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
            parents = await find_allocations(client, tokens)
            if deadlock := _name_quota_deadlock(request, refusal, parents):
                return deadlock
            for kind in sorted(request.resources):
                holders = [each for each in parents if kind in each.resources]
                if holders and await _exceeds_capacity(client, request, kind, holders):
                    return _describe(refusal, kind, holders[-1])
    return None


def _name_quota_deadlock(
    request: allocator_pb2.AllocateRequest,
    refusal: Refusal,
    parents: Sequence[types_pb2.Allocation],
) -> Refusal | None:
    """Reword a rejection by a limit on a kind, a sum or a count that `parents` alone fill."""
    charged = [
        each
        for each in parents
        if each.agent_id == request.agent_id and request.agent_type in ("", each.agent_type)
    ]
    sums = filter(None, map(sum_kind_of, request.resources))
    for kind in sorted({_COUNT, *request.resources, *sums}):
        holders = [each for each in charged if _amount(each.resources, kind)]
        held = sum(_amount(each.resources, kind) for each in holders)
        asked = _amount(request.resources, kind) * members_needed(request)
        if asked <= refusal.numbers.get(f"limit.{kind}" if kind else "limit", 0) < asked + held:
            return _describe(refusal, kind, holders[-1])
    return None


def _amount(resources: Mapping[str, int], kind: str) -> int:
    return 1 if kind == _COUNT else amount_against(tuple(resources.items()), kind)


async def _exceeds_capacity(
    client: Client,
    request: allocator_pb2.AllocateRequest,
    kind: str,
    holders: Sequence[types_pb2.Allocation],
) -> bool:
    """Return whether the request fits the empty fleet, but not beside `holders`."""
    held: Counter[str] = Counter()
    for each in holders:
        held[each.suppliers[kind]] += each.resources[kind]
    amount = request.resources[kind]
    needed = members_needed(request)
    alone = beside = 0
    query = fleet_pb2.ListNodesRequest(page_size=_NODES_PER_PAGE)
    # The request's one machine is either the holders' node, or else it is not in their way.
    if is_pinned_to_host(request) and list(held) == [holders[0].node_id]:
        query.node_id = holders[0].node_id
    async with aclosing(client.fleet.list_all_nodes(query)) as nodes:
        async for node in nodes:
            if node.provider or _may_match(node, request):
                capacity = node.capacity.get(kind, 0)
                alone += capacity // amount
                beside += max(0, capacity - held[node.node_id]) // amount
                if beside >= needed:
                    return False
    return alone >= needed


def _may_match(node: fleet_pb2.Node, request: allocator_pb2.AllocateRequest) -> bool:
    """Check the pool and required values. Other rules may still exclude the node."""
    attributes = {"node_id": node.node_id, **node.attributes}
    return request.terms.pool in ("", attributes.get("pool")) and all(
        attributes.get(each.key) in each.values
        for each in request.constraints
        if each.operator == types_pb2.Constraint.OPERATOR_IN and each.key != MEMORY_ATTRIBUTE
    )


def members_needed(request: allocator_pb2.AllocateRequest) -> int:
    return request.terms.gang_min or max(request.count, 1)


def _describe(refusal: Refusal, kind: str, parent: types_pb2.Allocation) -> Refusal:
    if kind == _COUNT:
        needed, held = "a place under the limit on allocations", parent.agent_id
        remedy = "give parents and children separate quotas, each with its own limit"
    else:
        amount = format_quantity(kind, _amount(parent.resources, kind))
        needed, held = kind, f"{parent.agent_id}, {kind}={amount}"
        remedy = f"use that {kind} without requesting it again, or hold less in the outer request"
    return replace(
        refusal,
        message=f"deadlock: the request needs {needed} that its caller holds in the enclosing "
        f"allocation {parent.id} ({held})",
        remedy=remedy,
        numbers={**refusal.numbers, ENCLOSING_ID: parent.id},
    )
