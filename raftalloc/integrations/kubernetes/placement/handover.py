"""Admits blocked pods on quota alone, where Kubernetes can find room that raftalloc cannot.

That is so if:

- kube-scheduler should preempt, because a victim has no allocation or the pod has unmodelled rules;
- the pod fits a node that raftalloc sees as full or cordoned;
- the pod fits nowhere, and an autoscaler may add a node within the operator's headroom.

A pod with unmodelled rules also preempts for quota this way, because its usual request does not.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.allocator_pb2 import AllocateRequest, ExplainRequest, ExplainResponse
from raftalloc.api.v1.queue_pb2 import QueueSettings
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.bindings import UNPLACED
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.model.rejections import UNKNOWN_KIND
from raftalloc.errors import Forbidden, InvalidRequest
from raftalloc.integrations.kubernetes.placement.prediction import Prediction, shape
from raftalloc.integrations.kubernetes.placement.requests import build_request
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue, monotonic
from raftalloc.integrations.kubernetes.scheduling.demand import build_demand, requirements

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Container, Iterator, Mapping, Sequence

    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.view import View

SWEEP_SECONDS: Final = 1.0
APPROVAL_SECONDS: Final = 5.0
"""The time within which the instance that approved a request is expected to act on it."""
_PAUSE_PER_WORK: Final = 3


@dataclass(slots=True)
class Approval:
    """Permission for an unplaced request.

    Attributes:
        nodes: The node that each pod is expected on, if any.
        barred: The nodes on which the pods would preempt, although preemption is off.
        unknown_kinds: The kinds to leave out, because no node or quota has named them yet.
    """

    pods: Sequence[Pod]
    reason: str
    nodes: Sequence[str] = ()
    barred: Sequence[str] = ()
    must_preempt: bool = False
    unknown_kinds: list[str] = field(default_factory=list)
    made: float = field(default_factory=monotonic)

    def apply(self, request: AllocateRequest) -> AllocateRequest:
        request.terms.unplaced = True
        request.terms.non_preempting = not requirements(self.pods[0]).may_preempt
        for kind in self.unknown_kinds:
            request.resources.pop(kind, None)
        return request


class Handover:
    """Reviews the blocked requests, highest priority first, and has `restart` replace some."""

    def __init__(
        self,
        view: View,
        headroom: Mapping[str, int],
        stuck: Container[int],
        restart: Callable[[str], Awaitable[None]],
    ) -> None:
        self._view = view
        self._headroom = headroom
        self._stuck = stuck
        self._restart = restart
        self._blocked: dict[str, Sequence[Pod]] = {}
        self._declined: set[object] = set()
        self._preempts = self._reclaims = False
        self._turn = asyncio.Lock()
        self._unapproved_since: dict[str, float] = {}
        self.approvals: dict[str, Approval] = {}
        self.queue = WorkQueue("handover", self._sweep)

    def watch(self, agent: str, pods: Sequence[Pod]) -> None:
        """Note that a request is pending or was rejected."""
        self._blocked[agent] = pods
        self._unapproved_since.pop(agent, None)
        if len(self._blocked) == 1:
            self.queue.add_after("", SWEEP_SECONDS)

    def stop(self, agent: str) -> None:
        """Note that an agent no longer has pods that wait."""
        self._blocked.pop(agent, None)
        self._unapproved_since.pop(agent, None)

    def may_be_in_progress(self, agent: str, spare: Sequence[Allocation]) -> bool:
        """Return whether another instance may be about to use these unplaced allocations."""
        if agent in self.approvals or not any(each.node_id == UNPLACED for each in spare):
            return False
        return (
            monotonic() < self._unapproved_since.setdefault(agent, monotonic()) + APPROVAL_SECONDS
        )

    def is_promised(self, pod: Pod, node: str) -> bool:
        """Return whether the only room for a pod is one that kube-scheduler freed for another."""
        if node not in self._view.occupancy.nominated:
            return False
        return not Prediction(self._view, self._expected()).place([pod])

    async def consider_early(self, agent: str, pods: Sequence[Pod]) -> None:
        """Review a new request if raftalloc might preempt where an unmanaged pod should go first."""
        priority = pods[0].priority
        if any(each < priority for each in self._view.occupancy.unmanaged_priorities):
            options = Prediction(self._view, self._expected()).place(pods)
            if any(each.is_hidden for each in options) and agent not in self.approvals:
                self.watch(agent, pods)
                await self._read_settings()
                await self._consider(agent, pods)

    async def _read_settings(self) -> None:
        settings = (await self._view.client.queue.get_queue()).settings
        self._preempts = settings.preemption == QueueSettings.PREEMPTION_LOWER_PRIORITY
        self._reclaims = settings.reclaim > QueueSettings.RECLAIM_NONE

    async def _sweep(self, _key: str) -> None:
        await self._view.check_rules()
        await self._read_settings()
        for agent, approval in list(self.approvals.items()):
            if self._is_outdated(agent, approval):
                del self.approvals[agent]
                if agent in self._blocked:
                    await self._restart(agent)
        started = monotonic()
        has_approved = False
        for agent, pods in sorted(self._blocked.items(), key=lambda item: _order(item[1][0])):
            if self._is_blocked(agent) and await self._consider(agent, pods):
                has_approved = True
                await self._restart(agent)
        self._declined.clear()
        if self._blocked or self.approvals:
            pause = 0 if has_approved else _PAUSE_PER_WORK * (monotonic() - started)
            self.queue.add_after("", min(max(SWEEP_SECONDS, pause), 30 * SWEEP_SECONDS))

    def _is_outdated(self, agent: str, approval: Approval) -> bool:
        allocations = self._view.allocations
        held = self._view.allocations.of(agent)
        if agent in self._blocked and any(a.node_id or allocations.victims(a.id) for a in held):
            return False
        return monotonic() > approval.made + APPROVAL_SECONDS

    def _is_blocked(self, agent: str) -> bool:
        """Return whether an agent has neither a grant nor victims that are on their way out."""
        for each in self._view.allocations.of(agent):
            victims = self._view.allocations.victims(each.id)
            if each.node_id or (victims and not any(v.id in self._stuck for v in victims)):
                return False
        return agent in self._blocked

    async def _consider(self, agent: str, pods: Sequence[Pod]) -> bool:
        is_constrained = any(map(self._view.occupancy.is_constrained, pods))
        key = is_constrained, bool(pods[0].group), *map(shape, pods)
        async with self._turn:
            if self._view.pins or key in self._declined or agent in self.approvals:
                return False
            approval = await self._find_reason(pods, is_constrained=is_constrained)
            with suppress(InvalidRequest, Forbidden):  # The usual request reports these.
                if approval and await self._has_quota(agent, approval):
                    self.approvals[agent] = approval
                    return True
            self._declined.add(key)
            return False

    async def _find_reason(self, pods: Sequence[Pod], *, is_constrained: bool) -> Approval | None:
        view = self._view
        first = pods[0]
        restrictions = await view.restrictions.read(first.namespace)
        options = Prediction(view, self._expected(), restrictions, self._stuck).place(pods)
        nodes = [each.node for each in options]
        is_hidden = any(each.is_hidden for each in options)
        has_victims = any(each.victims for each in options)
        if is_hidden and not has_victims:
            return Approval(pods, "Kubernetes has room for the pod", nodes)
        if has_victims and self._preempts and (is_hidden or is_constrained):
            return Approval(pods, "kube-scheduler may preempt for the pod", nodes)
        if (not options or (has_victims and not self._preempts)) and self._has_headroom(first):
            preemptible = Prediction(view, ()).options(first, view.nodes.items.values())
            barred = [] if self._preempts else [each.node for each in preemptible if each.victims]
            return Approval(pods, "an autoscaler may add a node for the pod", barred=barred)
        if is_constrained and (self._reclaims or (self._preempts and options)):
            return Approval(pods, "kube-scheduler chooses the node", nodes, must_preempt=True)
        return None

    async def _has_quota(self, agent: str, approval: Approval) -> bool:
        """Return whether the unplaced request would start now, or after preempting for quota."""
        demand = build_demand(approval.pods, has_roles=True)
        request = approval.apply(build_request(self._view, agent, demand))
        question = ExplainRequest(request=request, without_estimate=True)
        found = await self._view.client.allocator.explain(question)
        if found.never.code == UNKNOWN_KIND:
            kind = found.blockers[0].kind
            approval.unknown_kinds.append(kind)
            is_optional = kind_scope(kind) == NODE and kind in request.resources
            return is_optional and await self._has_quota(agent, approval)
        if found.verdict == ExplainResponse.VERDICT_FITS_NOW:
            return not approval.must_preempt
        rules = [each.rule for each in found.blockers if each.code == "PREEMPTION"]
        return "possible" in rules and not approval.unknown_kinds

    def _has_headroom(self, pod: Pod) -> bool:
        """Count every admitted pod that lacks a node, whatever the cause."""
        kinds = self._headroom.keys() & pod.resources.keys()
        if pod.group or not kinds:
            return False
        pods = [each for each in self._view.occupancy.unbound() if each.unschedulable]
        demands: dict[str, Mapping[str, int]] = {
            each.agent_id: dict(each.resources) for each in self._view.allocations.on(UNPLACED)
        }
        demands |= {each.agent: each.resources for each in pods if each.is_managed}
        demands |= {each.agent: each.resources for each, _ in self._approved()}
        total = sum(map(Counter, demands.values()), Counter(pod.resources))
        return all(total[kind] <= self._headroom[kind] for kind in kinds)

    def _approved(self) -> Iterator[tuple[Pod, str]]:
        """Yield the approved pods that are not bound yet, with their expected nodes or ""."""
        for approval in self.approvals.values():
            for number, pod in enumerate(approval.pods):
                now = self._view.pods.items.get(f"{pod.namespace}/{pod.name}")
                if now is None or not now.node:
                    yield pod, approval.nodes[number] if approval.nodes else ""

    def _expected(self) -> list[tuple[Pod, str]]:
        expected: dict[str, tuple[Pod, str]] = {}
        for pod in self._view.occupancy.unbound():
            allocation = self._view.allocations.get(pod.allocation_id)
            granted = allocation.node_id if allocation and not pod.unschedulable else UNPLACED
            if (node := pod.nominated or granted) != UNPLACED:
                expected[pod.uid] = pod, node
        return [
            *expected.values(),
            *(each for each in self._approved() if each[0].uid not in expected),
        ]


def _order(pod: Pod) -> tuple[int, str, str]:
    return -pod.priority, pod.created, pod.name
