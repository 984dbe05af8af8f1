"""Hand blocked pods over to kube-scheduler, where it can find capacity that raftalloc cannot.

An ordinary request needs both quota and a node. A *handover* replaces it by an unplaced request,
which needs only quota. The pod is then ungated without a node, and kube-scheduler places it.

Invariant: a pod never passes its quota, and is handed over only for one of these reasons:

- kube-scheduler should preempt, because a victim has no allocation or the pod has unmodelled rules.
- The pod fits a node that raftalloc sees as full or cordoned.
- The pod fits nowhere, and an autoscaler may add a node within the operator's headroom.
- The pod has unmodelled rules and must preempt for quota, which its ordinary request never does.

For example, a full node runs only an unmanaged low-priority pod. raftalloc sees no victim there, so
a high-priority request would wait forever. After the handover, kube-scheduler preempts that pod.

*Unmodelled rules* are those that only kube-scheduler evaluates, such as pod affinity and host ports. A
pod that has them is *constrained*. So is one whose Job has a priority label, since its ordinary request
never preempts either. An option is *hidden* if raftalloc could not grant the same.

kube-scheduler does not preempt for GPUs from resource claims. If a constrained pod needs that, and its
rules exclude no node, it is approved for an ordinary request that preempts.

`watch` notes a blocked agent (a pod or group). A periodic *sweep* finds a reason, checks the quota,
stores an `Approval`, and has the request resubmitted with it.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.allocator_pb2 import AllocateRequest, ExplainRequest, ExplainResponse
from raftalloc.api.v1.queue_pb2 import QueueSettings
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.rejections import UNKNOWN_KIND
from raftalloc.errors import Forbidden, InvalidRequest
from raftalloc.integrations.kubernetes.model.pods import is_provided
from raftalloc.integrations.kubernetes.placement.demand import (
    build_demand,
    class_priority,
    requirements,
)
from raftalloc.integrations.kubernetes.placement.prediction import Prediction, find_shield, shape
from raftalloc.integrations.kubernetes.placement.requests import build_request
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue, monotonic, unix_time

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.placement.prediction import Option
    from raftalloc.integrations.kubernetes.placement.victims import VictimReview

SWEEP_SECONDS: Final = 1.0
"""The minimum time between sweeps."""
APPROVAL_SECONDS: Final = 5.0
"""The time within which an approved request is expected to be submitted."""
_PAUSE_PER_WORK: Final = 3
"""A sweep that approves nothing is followed by a pause of this many times its length."""
_PAUSE_MAX_SECONDS: Final = 30.0
_PROTECTIONS: Final = ("min_run", "hourly_cap")
"""The rules by which an explanation says that victims exist, but may not be preempted yet."""


@dataclass(slots=True)
class Approval:
    """Permission for an unplaced request or, if it `keeps_node`, for an ordinary one that preempts.

    Attributes:
        reason: The cause to report in the pod's event.
        nodes: The node that each pod is expected on, if any.
        barred: The nodes on which the pods would preempt, although preemption is off.
        must_preempt: Whether the handover is only useful if the request preempts.
        unknown_kinds: The kinds to leave out, because no node or quota has named them yet.
    """

    pods: Sequence[Pod]
    reason: str
    nodes: Sequence[str] = ()
    barred: Sequence[str] = ()
    must_preempt: bool = False
    keeps_node: bool = False
    unknown_kinds: list[str] = field(default_factory=list)
    made_at: float = field(default_factory=monotonic)

    def apply(self, request: AllocateRequest) -> AllocateRequest:
        """Turn an ordinary request into the approved one, in place, and return it."""
        request.terms.unplaced = not self.keeps_node
        request.priority = class_priority(self.pods)
        if minimum := request.terms.gang_min:
            # The approval covers only an elastic Job's essential pods. The others follow singly.
            request.count = minimum
            request.gang = minimum > 1
            request.terms.gang_min = 0
        # The ordinary request of a constrained pod never preempts. An unplaced one may, for quota.
        request.terms.non_preempting = not requirements(self.pods[0]).may_preempt
        # Quota is of no use to a pod whose claims no device may match.
        request.terms.non_preempting |= any(pod.charge.is_uncertain for pod in self.pods)
        for kind in self.unknown_kinds:
            request.resources.pop(kind, None)
        return request


class Handover:
    """Reviews the blocked requests, highest priority first, and approves handovers.

    Attributes:
        approvals: The current approval of each agent.
    """

    def __init__(
        self,
        view: View,
        recorder: Recorder,
        headroom: Mapping[str, int],
        stuck: VictimReview,
        resubmit: Callable[[str], Awaitable[None]],
    ) -> None:
        """Create the reviewer.

        Args:
            view: The cluster.
            recorder: Reports the victims that cannot be evicted.
            headroom: The total amounts that may wait for an autoscaler, by kind.
            stuck: The IDs of the allocations whose pods cannot be evicted.
            resubmit: Replaces an agent's request after its approval was granted or dropped.
        """
        self._view = view
        self._recorder = recorder
        self._headroom = headroom
        self._stuck = stuck
        self._resubmit = resubmit
        self._blocked: dict[str, Sequence[Pod]] = {}
        self._declined: set[object] = set()
        """The shapes that this sweep has declined, so that equal pods are not reviewed again."""
        self._preempts = False
        """Whether the queue settings allow preemption of lower priorities."""
        self._reclaims = False
        """Whether they allow preemption to take back borrowed quota."""
        self._min_run_ms = 0
        self._lock = asyncio.Lock()
        self.approvals: dict[str, Approval] = {}
        self.queue = WorkQueue("handover", self._sweep)  # Its only key is "".

    def watch(self, agent: str, pods: Sequence[Pod]) -> None:
        """Note that a request is pending or was rejected."""
        self._blocked[agent] = pods
        if len(self._blocked) == 1:  # With more, a sweep is already scheduled.
            self.queue.add_after("", SWEEP_SECONDS)

    def stop(self, agent: str) -> None:
        """Note that an agent no longer has pods that wait."""
        self._blocked.pop(agent, None)

    def approval_of(self, pod: Pod) -> Approval | None:
        """Return the approval of a pod's own request, or else that of its group."""
        return self.approvals.get(pod.agent) or self.approvals.get(pod.group)

    def is_taken_by_nominee(self, pod: Pod, node: str) -> bool:
        """Return whether a pod could only use capacity that kube-scheduler freed for another pod."""
        # kube-scheduler *nominates* a pod for the node on which it preempts. `_expected` includes it.
        if node not in self._view.occupancy.nominated:
            return False
        return not Prediction(self._view, self._expected()).place([pod])

    async def consider_early(self, agent: str, pods: Sequence[Pod]) -> None:
        """Review a new request if raftalloc might preempt where an unmanaged pod should go first."""
        priority = pods[0].priority
        if any(other < priority for other in self._view.occupancy.unmanaged_priorities):
            options = Prediction(self._view, self._expected()).place(pods)
            if any(option.is_hidden for option in options) and agent not in self.approvals:
                self.watch(agent, pods)
                await self._read_settings()
                await self._consider(agent, pods)

    async def _read_settings(self) -> None:
        settings = (await self._view.client.queue.get_queue()).settings
        self._preempts = settings.preemption == QueueSettings.PREEMPTION_LOWER_PRIORITY
        self._reclaims = settings.reclaim > QueueSettings.RECLAIM_NONE
        self._min_run_ms = settings.min_run_ms

    async def _sweep(self, _key: str) -> None:
        """Drop the outdated approvals, then review every blocked request."""
        await self._read_settings()
        for agent, approval in list(self.approvals.items()):
            if self._is_outdated(agent, approval):
                del self.approvals[agent]
                if agent in self._blocked:
                    await self._resubmit(agent)
        started = monotonic()
        has_approved = False
        for agent, pods in sorted(self._blocked.items(), key=_review_order):
            if self._is_blocked(agent) and await self._consider(agent, pods):
                has_approved = True
                await self._resubmit(agent)
        self._declined.clear()
        if self._blocked or self.approvals:
            pause = 0 if has_approved else _PAUSE_PER_WORK * (monotonic() - started)
            self.queue.add_after("", min(max(SWEEP_SECONDS, pause), _PAUSE_MAX_SECONDS))

    def _is_outdated(self, agent: str, approval: Approval) -> bool:
        """Return whether an approval has expired without leading to a grant or a preemption."""
        allocations = self._view.allocations
        # A pending request has no `node_id`. A grant has one, even if that is `UNPLACED`.
        is_in_use = any(
            allocation.node_id or allocations.victims(allocation.id)
            for allocation in allocations.usable_by(agent)
        )
        if agent in self._blocked and is_in_use:
            return False
        return monotonic() > approval.made_at + APPROVAL_SECONDS

    def _is_blocked(self, agent: str) -> bool:
        """Return whether an agent has neither a grant nor victims that are on their way out."""
        for allocation in self._view.allocations.usable_by(agent):
            if allocation.node_id:
                return False
            victims = self._view.allocations.victims(allocation.id)
            if victims and not any(victim.id in self._stuck for victim in victims):
                return False
        # The agent may have stopped waiting while the sweep awaited another's review.
        return agent in self._blocked

    async def _consider(self, agent: str, pods: Sequence[Pod]) -> bool:
        """Approve a handover if there is a reason and enough quota. Return whether it was approved."""
        is_constrained = any(map(self._view.occupancy.is_constrained, pods))
        is_constrained |= any(map(self._view.jobs.is_labelled, pods))
        # Everything about the pods that the review depends on.
        volumes = self._find_checkable_volumes(pods)
        key = is_constrained, volumes, bool(pods[0].group), pods[0].scheduler, *map(shape, pods)
        async with self._lock:
            if key in self._declined or agent in self.approvals:
                return False
            with suppress(InvalidRequest, Forbidden):  # The usual request reports these.
                approval = await self._find_reason(agent, pods, is_constrained=is_constrained)
                if approval and await self._has_quota(agent, approval):
                    self.approvals[agent] = approval
                    return True
            self._declined.add(key)
            return False

    async def _find_reason(
        self, agent: str, pods: Sequence[Pod], *, is_constrained: bool
    ) -> Approval | None:
        """Return an approval for the first of the module's reasons that applies, ignoring quota."""
        view = self._view
        first = pods[0]
        restrictions = await view.restrictions.read(first.namespace)
        options = Prediction(view, self._expected(), restrictions, self._stuck).place(pods)
        nodes = [option.node for option in options]
        is_hidden = any(option.is_hidden for option in options)
        has_victims = any(option.victims for option in options)
        if is_hidden and not has_victims:
            return Approval(pods, "Kubernetes has room for the pod", nodes)
        if has_victims and self._preempts and (is_hidden or is_constrained):
            if await self._may_take_victims(agent, pods, options):
                return Approval(pods, "kube-scheduler may preempt for the pod", nodes)
            return None
        if is_constrained and not options and await self._can_use_any_gpu_node(pods):
            approval = Approval(pods, "", must_preempt=True, keeps_node=True)
            if await self._has_quota(agent, approval):
                return approval
        fits_nowhere = not options or (has_victims and not self._preempts)
        if fits_nowhere and self._has_headroom(pods):
            barred = []
            if not self._preempts:
                # kube-scheduler ignores raftalloc's setting, so keep the pod off the nodes with victims.
                barred = self._find_nodes_with_victims(pods)
            return Approval(pods, "an autoscaler may add a node for the pod", barred=barred)
        # `_has_quota` accepts this last approval only if the request really has to preempt.
        may_preempt_for_quota = self._reclaims or (self._preempts and options)
        if is_constrained and may_preempt_for_quota:
            return Approval(pods, "kube-scheduler chooses the node", nodes, must_preempt=True)
        return None

    def _find_checkable_volumes(self, pods: Sequence[Pod]) -> frozenset[str] | None:
        """Return the pods' volume claims, if they may claim GPUs and have no other unmodelled rule."""
        view = self._view
        needs_gpu = any(requirements(pod).gpu_resource for pod in pods)
        if not (needs_gpu and view.claims.devices.gpu_classes):
            return None
        if any(map(view.occupancy.has_rules_besides_volumes, pods)):
            return None
        names = (name for pod in pods for name in requirements(pod).volume_claims)
        return frozenset(f"{pods[0].namespace}/{name}" for name in names)

    async def _can_use_any_gpu_node(self, pods: Sequence[Pod]) -> bool:
        """Return whether pods get GPUs from slices, and could run wherever raftalloc makes room."""
        view = self._view
        volumes = self._find_checkable_volumes(pods)
        if volumes is None:
            return False
        specs = {shape(pod): requirements(pod) for pod in pods}.values()
        nodes = [node for node in view.nodes.items.values() if any(map(node.accepts, specs))]
        if not any(node.cards for node in nodes):
            return False
        for key in volumes:
            if not await view.volumes.is_usable_on(key, nodes):
                return False
        return True

    async def _may_take_victims(
        self, agent: str, pods: Sequence[Pod], options: Sequence[Option]
    ) -> bool:
        """Return whether the predicted victims lack the protections that kube-scheduler would ignore."""
        victims = [pod for option in options for pod in option.victims if pod.allocation_id]
        shields = filter(None, (find_shield(self._view, pods[0], victim) for victim in victims))
        if any(shield.granted_ms + self._min_run_ms > unix_time() * 1000 for shield in shields):
            return False
        if not any(option.is_hidden for option in options):
            request = build_request(self._view, agent, build_demand(pods))
            request.priority = class_priority(pods)
            request.terms.non_preempting = False
            explain_request = ExplainRequest(request=request, without_estimate=True)
            explanation = await self._view.client.allocator.explain(explain_request)
            if any(blocker.rule in _PROTECTIONS for blocker in explanation.blockers):
                return False
        stuck = await self._stuck.find_stuck(victims)  # The next prediction avoids these.
        for allocation_id, pod in stuck.items():
            if reason := self._stuck.refusals[allocation_id]:
                message = f"The pod would be preempted, but cannot be evicted yet: {reason}"
                self._recorder.record(pod.reference, "EvictionBlocked", message, warning=True)
        return not stuck

    def _find_nodes_with_victims(self, pods: Sequence[Pod]) -> list[str]:
        prediction = Prediction(self._view, ())
        nodes = self._view.nodes.items.values()
        pod_by_shape = {shape(pod): pod for pod in pods}
        options = (each for pod in pod_by_shape.values() for each in prediction.options(pod, nodes))
        return sorted({option.node for option in options if option.victims})

    async def _has_quota(self, agent: str, approval: Approval) -> bool:
        """Return whether the approved request would start now, or after preempting."""
        demand = build_demand(approval.pods)
        request = approval.apply(build_request(self._view, agent, demand))
        explain_request = ExplainRequest(request=request, without_estimate=True)
        explanation = await self._view.client.allocator.explain(explain_request)
        if explanation.never.code == UNKNOWN_KIND:
            # No node offers this kind yet, but a new one may. Try again without it.
            kind = explanation.blockers[0].kind
            approval.unknown_kinds.append(kind)
            # Only a node's kind can be left out. Each retry drops one, so the recursion ends.
            can_omit = not is_provided(kind) and kind in request.resources
            return can_omit and await self._has_quota(agent, approval)
        if explanation.verdict == ExplainResponse.VERDICT_FITS_NOW:
            return not approval.must_preempt
        # Do not preempt for a pod that needs a kind or a scheduler that may not exist.
        lacks_scheduler = any(map(self._view.occupancy.lacks_scheduler, approval.pods))
        return can_preempt(explanation) and not (approval.unknown_kinds or lacks_scheduler)

    def may_get_new_node(self, pod: Pod) -> bool:
        return not self._headroom.keys().isdisjoint(pod.resources)

    def _has_headroom(self, pods: Sequence[Pod]) -> bool:
        """Return whether the headroom covers the pods and every other admitted pod that lacks a node."""
        requested = sum((Counter(pod.resources) for pod in pods), Counter[str]())
        # Pods wait for an autoscaler only for kinds that the operator gave headroom.
        kinds = self._headroom.keys() & requested.keys()
        if not kinds:
            return False
        # A pod can appear in all three sources. Its approval wins, and then the pod itself.
        by_allocation: dict[int, Mapping[str, int]] = {}
        for allocation in self._view.allocations.on(UNPLACED):
            if allocation.agent_id not in self.approvals:
                by_allocation[allocation.id] = dict(allocation.resources)
        for unbound in self._view.occupancy.unbound():
            if unbound.unschedulable and unbound.is_managed and not self.approval_of(unbound):
                by_allocation[unbound.allocation_id] = unbound.resources
        waiting = [*by_allocation.values(), *(pod.resources for pod, _node in self._approved())]
        total = sum(map(Counter, waiting), requested)
        return all(total[kind] <= self._headroom[kind] for kind in kinds)

    def _approved(self) -> Iterator[tuple[Pod, str]]:
        """Yield the approved pods that are not bound yet, with their expected nodes or ""."""
        for approval in self.approvals.values():
            for position, pod in enumerate(approval.pods):
                current = self._view.pods.items.get(pod.key)
                if current is None or not current.node:
                    yield pod, approval.nodes[position] if approval.nodes else ""

    def _expected(self) -> list[tuple[Pod, str]]:
        """Return the pods that are on their way to a node, each with that node."""
        by_uid: dict[str, tuple[Pod, str]] = {}
        for pod in self._view.occupancy.unbound():
            allocation = self._view.allocations.get(pod.allocation_id)
            granted_node = allocation.node_id if allocation and not pod.unschedulable else UNPLACED
            node = pod.nominated or granted_node
            if node != UNPLACED:
                by_uid[pod.uid] = pod, node
        approved = [(pod, node) for pod, node in self._approved() if pod.uid not in by_uid]
        return [*by_uid.values(), *approved]


def can_preempt(explanation: ExplainResponse) -> bool:
    """Return whether victims would let an explained request start."""
    rules = [blocker.rule for blocker in explanation.blockers if blocker.code == "PREEMPTION"]
    return "possible" in rules


def can_preempt_soon(explanation: ExplainResponse) -> bool:
    """Return whether an explained request can preempt, now or once a protection has expired."""
    is_protected = any(blocker.rule in _PROTECTIONS for blocker in explanation.blockers)
    return is_protected or can_preempt(explanation)


def _review_order(blocked: tuple[str, Sequence[Pod]]) -> tuple[int, str, str]:
    """Sort by priority, highest first, and then by age."""
    _agent, (pod, *_) = blocked
    return -pod.rank, pod.created, pod.name
