"""Keep a request of `acquire` on this machine, if that is a registered node with the requested kinds.

A manager asks the cluster once for each set of kinds. All of this runs on the loop of its session.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import access_pb2, allocator_pb2
from raftalloc.client.handles.pinning import (
    HOSTNAME_KEY,
    pin,
    uses_node,
)
from raftalloc.client.rpc.timers import loop_time
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.model.quantities import GPU, NODE, kind_scope
from raftalloc.errors import Forbidden, Rejected

if TYPE_CHECKING:
    from raftalloc.client.client import Client

RECHECK_S: Final = 60.0
"""How long the machine counts as unregistered. A stale "registered" shows in the next rejection."""
LOCAL_NOTE: Final = "this machine is a registered node, so pass local=False to use any other"
MISSING_CODES: Final = ("UNSATISFIABLE", "UNKNOWN_KIND")
PLACEMENT_CODES: Final = (
    "KEY_REUSED",
    "NO_CAPACITY",
    "NODE_THROTTLED",
    "POOL_DEDICATED",
    "UNSATISFIABLE",
)
"""The rejections that the pin can cause."""

_Question = tuple[str, frozenset[str]]
"""A host name, and the kinds that its node must have."""


def is_left_open(request: allocator_pb2.AllocateRequest, options: Mapping[str, Any]) -> bool:
    """Return whether a request may need a node, and its caller has not said which."""
    terms = request.terms
    has_placement = (
        options.get("local") is not None
        or request.constraints
        or request.policy
        or request.reservation
        or request.reservation_id
        or terms.pool
        or terms.scorers
        or terms.spread
        or terms.affinity
        or terms.gang_layout
        or terms.roles
        or terms.unplaced
    )
    # A retry on another machine must be the same request. Only a wrong card is worse than its refusal.
    is_portable = request.idempotency.key and GPU not in request.resources
    return not (has_placement or is_portable) and bool(_node_kinds(request))


class LocalDefault:
    """Remembers which kinds this machine's node has."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._answers: dict[_Question, tuple[bool, float]] = {}
        """Each answer, with the loop time until which it is valid."""
        self._lookups: dict[_Question, asyncio.Task[bool]] = {}

    def recall(self, request: allocator_pb2.AllocateRequest, hostname: str) -> bool | None:
        """Return whether a request belongs on this machine, or None if `look_up` must tell."""
        is_local, valid_until = self._answers.get(_question(request, hostname), (False, -math.inf))
        return is_local if loop_time() < valid_until else None

    async def look_up(self, request: allocator_pb2.AllocateRequest, hostname: str) -> bool:
        """Ask whether a request belongs on this machine. Concurrent requests share the calls."""
        question = _question(request, hostname)
        if question not in self._lookups:
            task = asyncio.create_task(self._remember(question, _build_probe(request, question)))
            # Once the callers are cancelled, nothing else retrieves a failure.
            task.add_done_callback(lambda _: task.cancelled() or task.exception())
            self._lookups[question] = task
        return await asyncio.shield(self._lookups[question])

    def forget(self) -> None:
        """Ask again for the next request, because the fleet may have changed. Any thread may call this."""
        self._answers = {}

    async def _remember(self, question: _Question, probe: allocator_pb2.AllocateRequest) -> bool:
        answers = self._answers  # An answer from before `forget` must not outlive it.
        try:
            is_local = await self._ask(probe)
        finally:
            del self._lookups[question]
        if is_local is None:
            return False
        answers[question] = is_local, math.inf if is_local else loop_time() + RECHECK_S
        return is_local

    async def _ask(self, probe: allocator_pb2.AllocateRequest) -> bool | None:
        """Return None if the caller's quota hides the answer, and so will refuse the request too."""
        client = self._client
        # Trying without the permission would record a denial.
        if not (await client.access.can_i(access_pb2.CanIRequest(permission=VIEW))).allowed:
            return False
        question = allocator_pb2.ExplainRequest(request=probe, without_estimate=True)
        try:
            answer = await client.allocator.explain(question)
        except Forbidden:
            return False
        except Rejected:
            return None
        if answer.never.code in MISSING_CODES:
            return False
        if answer.never.code not in ("", "POOL_DEDICATED"):
            return None
        return await uses_node(client, probe)


def _question(request: allocator_pb2.AllocateRequest, hostname: str) -> _Question:
    return hostname, _node_kinds(request)


def _node_kinds(request: allocator_pb2.AllocateRequest) -> frozenset[str]:
    """Return the kinds that a node may have to supply, leaving out those of alternatives."""
    return frozenset(kind for kind in request.resources if kind_scope(kind) == NODE)


def _build_probe(
    request: allocator_pb2.AllocateRequest, question: _Question
) -> allocator_pb2.AllocateRequest:
    """Build the smallest request that only a missing node or kind makes unsatisfiable."""
    hostname, kinds = question
    probe = allocator_pb2.AllocateRequest(
        agent_id=request.agent_id,
        agent_type=request.agent_type,
        workflow_id=request.workflow_id,
        priority=request.priority,
        duration_ms=request.duration_ms,
        resources=dict.fromkeys(kinds, 1),
    )
    probe.terms.tolerations.add()
    pin(probe, HOSTNAME_KEY, hostname)
    return probe
