"""Keep an ungated pod in step with its allocation.

Invariant: an allocation is charged for the node and size that its pod really has. Where the two
differ, the allocation follows the pod, and the pod is evicted only if that is impossible. A resize that
the kubelet has not applied yet is charged if possible, but never causes an eviction.

    The pod is bound to another node       move the allocation there
    The pod was resized in place           resize the allocation
    The pod is unschedulable               free the node, and keep the quota
    The allocation is preempted, must
    migrate or has ended                   evict the pod, or suspend a Job that needs it
    The holder of its claimed GPUs is
    preempted or must migrate              the same
    The allocation is unknown              charge the pod again
    The pod does not finish terminating    stop charging it

An allocation that frees its node moves to the placeholder `UNPLACED`.
"""

from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.client.handles.end_reasons import describe_end
from raftalloc.core.model.events import DURATION_ENDED, NODE_LOST, NODE_REMOVED
from raftalloc.core.model.fleet.node_assignments import UNPLACED
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.rejections import (
    NO_CAPACITY,
    NODE_STATE,
    NOT_RESIZABLE,
    POOL_DEDICATED,
)
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.model.naming import GATE
from raftalloc.integrations.kubernetes.model.pods import is_provided, parse_time
from raftalloc.integrations.kubernetes.model.quantities import POD_SLOTS
from raftalloc.integrations.kubernetes.placement.claim_victims import (
    find_pod_to_evict,
    find_sharers,
    is_outranked_by,
    lacks_gpus,
)
from raftalloc.integrations.kubernetes.placement.node_assignments import (
    has_surplus_gpus,
    rebind,
    resize,
)
from raftalloc.integrations.kubernetes.placement.victims import VictimReview
from raftalloc.integrations.kubernetes.runtime.workqueue import (
    CATCH_UP_SECONDS,
    for_each,
    monotonic,
    unix_time,
)
from raftalloc.integrations.kubernetes.scheduling.causes import describe_preemptor, describe_unbound
from raftalloc.integrations.kubernetes.scheduling.claims.charging import ClaimCharger
from raftalloc.integrations.kubernetes.scheduling.claims.ledger import shared_claims
from raftalloc.integrations.kubernetes.scheduling.recharge import Recharger
from raftalloc.integrations.kubernetes.writes import pod_actions
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Deletion, Pod
    from raftalloc.integrations.kubernetes.placement.preemptors import PreemptorReview
    from raftalloc.integrations.kubernetes.workloads.requeue import Requeuer

EVICTION_RETRY_SECONDS: Final = 5.0
RESIZE_RETRY_SECONDS: Final = 30.0
REJECTION_SECONDS: Final = 5.0
"""How long raftalloc must reject a pod's node or size before the pod is evicted."""
SILENT_SCHEDULER_FACTOR: Final = 10
"""The bind timeout is this much longer without an objection, since the scheduler may only be busy."""
UNSCHEDULABLE_SECONDS: Final = 1.0
"""An unschedulable pod keeps its node this long, since kube-scheduler's cache may be behind."""
DEALLOCATION_SECONDS: Final = 15.0
"""The same for a pod that lacks claimed GPUs, which Kubernetes frees only after their last pod has ended."""
_CONFIRM_SECONDS: Final = 0.5
_RESIZABLE_KINDS: Final = ("cpu", "memory")
_NODE_UNAVAILABLE: Final = (NO_CAPACITY, NODE_STATE, NOT_RESIZABLE, POOL_DEDICATED)
"""The rejections of a move that lead to an eviction if they persist. Any other is only retried."""
_log = get_logger(__name__)


class Supervisor:
    """Moves and resizes allocations, and evicts pods.

    Each check returns the seconds until it should run again, or None if only a change needs another.
    `update_node` registers a node's current capacity, and `reconcile` queues an agent.
    """

    def __init__(
        self,
        view: View,
        recorder: Recorder,
        actions: Counter[str],
        requeuer: Requeuer,
        *,
        preemptors: PreemptorReview,
        update_node: Callable[[str], Awaitable[None]],
        reconcile: Callable[[str], None],
    ) -> None:
        self._view = view
        self._recorder = recorder
        self._actions = actions
        self._bind_timeout = requeuer.bind_timeout
        self._requeuer = requeuer
        self._preemptors = preemptors
        self._update_node = update_node
        self.recharger = Recharger(view, recorder, update_node)
        self.claim_charger = ClaimCharger(view, update_node, reconcile)
        self._unbound_since: dict[str, float] = {}
        """When each ungated pod was first seen without a node, by UID."""
        self._rejected_since: dict[str, float] = {}
        """When raftalloc first refused to let each pod's allocation follow it, by UID."""
        self.victims = VictimReview(view, requeuer.disruptions)
        view.pods.subscribe(self._on_pod)
        view.allocations.subscribe(self._on_allocation)

    def _on_allocation(self, allocation: Allocation) -> None:
        view = self._view
        if allocation.state == Allocation.STATE_WAITING:
            if view.allocations.get(allocation.id) is None:
                view.claims.reopen(allocation.id)
        elif view.claims.is_closed_for(allocation.request_id):
            grants = (each for each in view.allocations.of(allocation.agent_id) if each.node_id)
            view.claims.reopen(allocation.request_id, {grant.node_id for grant in grants})

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        if old and (new is None or new.node or new.uid != old.uid):
            self._unbound_since.pop(old.uid, None)
            self._rejected_since.pop(old.uid, None)

    async def check(self, pod: Pod, allocation: Allocation) -> float | None:
        """Check a pod that has its allocation."""
        is_in_step = pod.node in ("", allocation.node_id) and pod.resources == dict(
            allocation.resources
        )
        ledger = self.claim_charger.ledger
        may_share = not all(claim.template for claim in pod.claims)
        if is_in_step or not (may_share or pod.key in ledger.failed_resizes):
            return await self._check(pod, allocation)
        self.claim_charger.retry_if_due(pod)
        # A move or resize from stale values could undo a takeover, and leave a shared claim unpaid.
        async with self.claim_charger.paused():
            current = await self._view.allocations.look_up(allocation.id)
            has_ended = not current.id or current.state == Allocation.STATE_ENDED
            if has_ended or self._view.pods.items.get(pod.key) != pod:
                return CATCH_UP_SECONDS
            if self.claim_charger.has_pods_to_charge:
                return CATCH_UP_SECONDS
            delays = [await self._check(ledger.with_expected_gpus(pod, current), current)]
            failed = ledger.failed_resizes.get(pod.key)
            if failed and failed.has_uncovered_gpus:
                delays.append(self._report_refused_resize(pod, current, failed.rejection))
            return min(filter(None, delays), default=None)

    async def check_retained(self, holder: Allocation) -> float | None:
        """Check an allocation that no pod owns, but that holds the GPUs of a pod's claim."""
        pod = find_pod_to_evict(self._view, holder)
        if pod is None:
            await self.claim_charger.shrink_retained(holder)
            return None
        own = self._view.allocations.get(pod.allocation_id)
        if own is None or own.state != Allocation.STATE_LIVE:
            return EVICTION_RETRY_SECONDS  # The check of its own allocation evicts the pod.
        if holder.state == Allocation.STATE_PREEMPTING:
            return await self._preempt(pod, holder)
        return None if pod.is_deleting else await self._evict_for_migration(pod, holder)

    async def _check(self, pod: Pod, allocation: Allocation) -> float | None:
        if allocation.state == Allocation.STATE_WAITING:  # It is stale, or from a backup.
            return await self.check_unallocated(pod)
        if pod.deletion:
            return await self._check_terminating(pod, pod.deletion, allocation)
        if allocation.state == Allocation.STATE_MIGRATING:
            return await self._evict_for_migration(pod, allocation)
        if pod.node not in ("", allocation.node_id):
            return await self._follow(pod, allocation)
        if allocation.state == Allocation.STATE_PREEMPTING:
            return await self._preempt(pod, allocation)
        delays = [await self._resize(pod, allocation), await self._await_node(pod, allocation)]
        return min(filter(None, delays), default=None)

    async def _evict_for_migration(self, pod: Pod, allocation: Allocation) -> float | None:
        message = f"Allocation {allocation.id} must leave node {allocation.node_id}"
        return await self._evict(pod, "Evicted", message)

    async def _check_terminating(
        self, pod: Pod, deletion: Deletion, allocation: Allocation
    ) -> float | None:
        if pod.is_abandoned(unix_time()):
            self._view.pods.refresh([pod.key])
            if pod.claims and self.claim_charger.has_pods_to_charge:
                return CATCH_UP_SECONDS  # Another pod must take over a shared claim first.
            if not self.claim_charger.ledger.retained_gpus(allocation):
                await self._stop_charging(pod, allocation)
            return None
        delays: list[float | None] = [max(deletion.charged_until - unix_time(), CATCH_UP_SECONDS)]
        if deletion.is_preemption:
            delays.append(await self._follow_preemption(pod, deletion))
        if allocation.state == Allocation.STATE_PREEMPTING:
            # A terminating victim is still reviewed, so that others are chosen if it gets stuck.
            delays.append(await self._preempt(pod, allocation))
        return min(filter(None, delays))

    async def _stop_charging(self, pod: Pod, allocation: Allocation) -> None:
        """Free an abandoned pod's node resources. It may still run, so it keeps those of providers."""
        smallest = {POD_SLOTS: 1}
        has_providers = any(map(is_provided, allocation.resources))
        is_shrunk = allocation.resources.get(POD_SLOTS) == smallest[POD_SLOTS]
        if has_providers and is_shrunk:
            return
        await self._update_node(pod.node)
        # A draw from a reservation and a migrating allocation cannot shrink.
        if has_providers and not (allocation.reservation_id or allocation.replacement_id):
            await rebind(self._view, allocation, UNPLACED, smallest)
        else:
            await self._view.allocations.end(allocation)
            self._actions["released"] += 1
        message = "The pod is past its grace period, so its node resources are no longer charged"
        self._recorder.record(pod.reference, "Abandoned", message, warning=True)

    async def _follow_preemption(self, pod: Pod, deletion: Deletion) -> float | None:
        """Treat a Job that has lost a pod to kube-scheduler as if raftalloc had preempted that pod."""
        job = self._view.jobs.owner_of(pod)
        if job is None:
            return None
        disruptions = self._requeuer.disruptions
        message = "Preempted by kube-scheduler"
        if not disruptions.stops_job(job, {pod.uid}):
            return None
        # Younger pods may be those of the Job's next start.
        survivors = disruptions.started_pods(job)
        if any(parse_time(other.created) < deletion.requested_at for other in survivors):
            return await self._evict(pod, "Preempted", message)
        self._recorder.record(job.pod.reference, "Preempted", message, warning=True)
        return None

    async def restore_annotations(self, pod: Pod, allocations: Sequence[Allocation]) -> bool:
        """Undo an edit of the annotations that name an ungated pod's allocation.

        Returns:
            Whether they needed restoring.
        """
        named = self._view.allocations.get(pod.allocation_id)
        if pod.gated or (named and pod.owns(named)):
            return False
        # A pending request has no fencing token, and a migration's replacement is not yet this pod's.
        granted = (
            allocation
            for allocation in allocations
            if allocation.fencing_token and not allocation.replaces_id
        )
        own = next(granted, None)
        # If the named allocation was the pod's, then `own` replaced it in a migration.
        if own and not pod.owns(await self._view.allocations.look_up(pod.allocation_id)):
            message = f"The pod still holds allocation {own.id}, so its annotations were restored"
            is_written = await pod_actions.annotate(self._view.api, pod, own)
            if pod.group:  # It was charged again, and its annotations do not count.
                self._view.reassign(pod, own.id)
            elif is_written:
                self._recorder.record(pod.reference, "AnnotationRestored", message, warning=True)
            return True
        if pod.lacks_gate and not self._view.jobs.owner_of(pod):
            message = f"The pod is neither queued nor charged; add the scheduling gate {GATE}"
            self._recorder.record(pod.reference, "MissingGate", message, warning=True)
        return False

    async def _preempt(self, pod: Pod, allocation: Allocation) -> float | None:
        """Free the node of an unbound single pod, or else evict the victim once the review agrees."""
        is_unbound_single = not pod.node and not pod.group
        if is_unbound_single and allocation.node_id != UNPLACED:
            # Freeing its node may be all that the preemptor needs.
            await rebind(self._view, allocation, UNPLACED)
            return EVICTION_RETRY_SECONDS
        should_evict = await self.victims.should_evict(allocation)
        message = f"Preempted {describe_preemptor(self._view, pod, allocation)}"
        if should_evict and not pod.is_deleting:
            if not await self._preemptors.confirm(allocation):
                return _CONFIRM_SECONDS
            is_for_claims = await self._close_claims(pod, allocation)
            sharers = self._find_fellow_victims(pod, allocation) if is_for_claims else []

            async def evict(victim: Pod) -> None:
                await self._evict(victim, "Preempted", message)

            await for_each([pod, *sharers], evict)
        elif should_evict:
            await self._close_claims(pod, allocation)
        elif refusal := self.victims.refusals.get(allocation.id):
            self._report_blocked(pod, message, refusal)
        return EVICTION_RETRY_SECONDS

    async def _close_claims(self, pod: Pod, victim: Allocation) -> bool:
        """Keep a victim's replacement from joining the shared claims whose GPUs the preemptor needs.

        Returns:
            Whether there are any.
        """
        claims = shared_claims(pod) if GPU in victim.resources else set()
        if not (claims and await lacks_gpus(self._view, victim.preemptor_id)):
            return False
        self._view.claims.close(claims, victim.preemptor_id)
        return True

    def _find_fellow_victims(self, pod: Pod, victim: Allocation) -> list[Pod]:
        """Return the other pods of a victim's claims, if all may leave. One by one, their grace periods add up."""
        pairs = find_sharers(self._view, [pod], {pod.allocation_id: victim})
        sharers = [self._view.pods.items[key] for key in {sharer.key for _, sharer in pairs}]
        preemptor = self._view.allocations.get(victim.preemptor_id)
        for sharer in sharers:
            is_outranked = preemptor is not None and is_outranked_by(self._view, sharer, preemptor)
            if not (sharer.is_managed and (sharer.rank <= pod.rank or is_outranked)):
                return []
        return [sharer for sharer in sharers if not sharer.is_deleting]

    async def _follow(self, pod: Pod, allocation: Allocation) -> float | None:
        """Charge a pod's node for what it uses. If that would displace other work, evict the pod."""
        # This serves a move and a rejected resize. An allocation from a reservation cannot be resized
        # by a move, and None keeps its amounts.
        leaves_reservation = allocation.reservation_id and pod.node != allocation.node_id
        amounts = None if leaves_reservation else _amounts_in_use(pod, allocation)
        try:
            await rebind(self._view, allocation, pod.node or allocation.node_id, amounts)
        except (InvalidRequest, Rejected) as error:
            if isinstance(error, Rejected) and error.code not in _NODE_UNAVAILABLE:
                return CATCH_UP_SECONDS
            # The capacity of an unmanaged pod that has just left may not be registered yet.
            rejected_since = self._rejected_since.setdefault(pod.uid, monotonic())
            if monotonic() < rejected_since + REJECTION_SECONDS:
                return CATCH_UP_SECONDS
            message = f"Allocation {allocation.id} cannot follow the pod on {pod.node}: {error}"
            return await self._evict(pod, "Evicted", message)
        self._rejected_since.pop(pod.uid, None)
        self._actions["rebound"] += 1
        return None

    async def check_unallocated(self, pod: Pod) -> float | None:
        """Evict a pod whose allocation has ended. Without proof of that, leave it running.

        The annotation may have been copied, or raftalloc restored from an older backup.
        """
        if pod.is_deleting:
            return None
        allocation = await self._view.allocations.look_up(pod.allocation_id)
        if not allocation.id:
            await self.recharger.charge(pod)
            return RESIZE_RETRY_SECONDS
        if not pod.owns(allocation):
            message = (
                f"The pod does not hold allocation {pod.allocation_id}, and counts as unmanaged"
            )
            self._recorder.record(pod.reference, "Unmanaged", message, warning=True)
        elif allocation.state == Allocation.STATE_ENDED:  # Otherwise the cache is behind.
            reason = allocation.end_reason
            return await self._evict(
                pod,
                "Evicted",
                f"Allocation {allocation.id} ended: {describe_end(allocation)}",
                is_lost=reason in (NODE_REMOVED, NODE_LOST),
                is_failure=reason == DURATION_ENDED and _has_run_out(pod, allocation),
            )
        return None

    async def evict_duplicate(self, pod: Pod) -> float | None:
        """Evict a group member that names the same allocation as an older one."""
        message = f"Allocation {pod.allocation_id} belongs to another pod of the group"
        return None if pod.is_deleting else await self._evict(pod, "Evicted", message)

    async def _evict(
        self,
        pod: Pod,
        reason: str,
        message: str,
        *,
        is_lost: bool = False,
        is_failure: bool = False,
    ) -> float | None:
        """Evict a pod, or suspend a Job that needs it. If a disruption budget objects, report that.

        A pod that `is_lost` with its node can be replaced, even in a rigid Job. Its end counts
        against the Job's `backoffLimit` only if it `is_failure`.
        """
        api = self._view.api
        job = None if is_failure else self._view.jobs.owner_of(pod)
        stops_job = job and not is_lost and self._requeuer.disruptions.stops_job(job, {pod.uid})
        try:
            if job and (job.is_suspended or stops_job):
                await self._requeuer.suspend(job, reason, message)
                return EVICTION_RETRY_SECONDS
            evict = pod_actions.evict_untracked if job else pod_actions.evict
            is_evicted = await evict(api, pod)
        except ApiError as error:
            if error.is_transient:
                raise
            self._report_blocked(pod, message, str(error))
            return EVICTION_RETRY_SECONDS
        if is_evicted:
            self._actions["evicted"] += 1
            self._recorder.record(pod.reference, reason, message, warning=True)
            _log.info("pod ended", pod=f"{pod.namespace}/{pod.name}", reason=reason, detail=message)
        return None

    def _report_blocked(self, pod: Pod, message: str, refusal: str) -> None:
        self._actions["eviction_blocked"] += 1
        text = f"{message}, but the pod cannot be evicted yet: {refusal}"
        self._recorder.record(pod.reference, "EvictionBlocked", text, warning=True)

    async def _resize(self, pod: Pod, allocation: Allocation) -> float | None:
        """Resize an allocation to its pod's current requests.

        Node amounts come from the containers. Provider amounts, such as an API quota, come from
        annotations, so raftalloc can refuse a change to those without the pod using more.
        """
        granted = dict(allocation.resources)
        wanted = pod.resources
        provider_amounts = {kind: amount for kind, amount in granted.items() if is_provided(kind)}
        if pod.problem:  # Its annotations are invalid, so keep the provider amounts as they are.
            wanted = provider_amounts | pod.node_resources
        if wanted == granted or allocation.node_id == UNPLACED:
            if pod.claims and has_surplus_gpus(pod, allocation):
                await rebind(self._view, allocation, UNPLACED, pod.node_resources)
            return None
        try:
            await resize(self._view, allocation, wanted)
        except (InvalidRequest, Rejected) as error:
            # raftalloc cannot stop a resize of containers, so charge it despite the rejection.
            has_resized_containers = granted != provider_amounts | pod.node_resources
            if has_resized_containers:
                if await self._overcommit(pod, allocation, str(error)):
                    return None
                if granted != provider_amounts | _amounts_in_use(pod, allocation):
                    return await self._follow(pod, allocation)
            return self._report_refused_resize(pod, allocation, str(error))
        self._actions["resized"] += 1
        return None

    def _report_refused_resize(self, pod: Pod, allocation: Allocation, refusal: str) -> float:
        message = f"Allocation {allocation.id} cannot be resized to match the pod: {refusal}"
        self._recorder.record(pod.reference, "ResizeRejected", message, warning=True, topic="-")
        return RESIZE_RETRY_SECONDS

    async def _overcommit(self, pod: Pod, allocation: Allocation, rejection: str) -> bool:
        """Charge a pod's requests beyond its quota or node. Return whether that was possible."""
        try:
            await rebind(self._view, allocation, allocation.node_id, pod.node_resources)
        except InvalidRequest, Rejected:
            return False
        self._rejected_since.pop(pod.uid, None)
        self._actions["rebound"] += 1
        message = f"The resized pod is charged, although it would not be admitted: {rejection}"
        # A constant topic keeps the changing amounts in the message from making new events.
        self._recorder.record(pod.reference, "Overcommitted", message, warning=True, topic="-")
        return True

    async def _await_node(self, pod: Pod, allocation: Allocation) -> float | None:
        """Wait for kube-scheduler to bind a pod, and free the granted node after the timeout."""
        if pod.node or allocation.node_id == UNPLACED:
            return None
        now = monotonic()
        timeout = self._node_timeout(pod, allocation)
        deadline = self._unbound_since.setdefault(pod.uid, now) + timeout
        if now < deadline:
            return deadline - now
        message = describe_unbound(pod, timeout)
        await rebind(self._view, allocation, UNPLACED)
        self._actions["not_bound"] += 1
        kept = f"Allocation {allocation.id} keeps its quota and frees {allocation.node_id}"
        self._recorder.record(pod.reference, "NotBound", f"{kept}. {message}", warning=True)
        return None

    def _node_timeout(self, pod: Pod, allocation: Allocation) -> float:
        """Return the seconds for which an unbound pod keeps its granted node."""
        if not (pod.unschedulable or self._view.occupancy.lacks_scheduler(pod)):
            return self._bind_timeout * SILENT_SCHEDULER_FACTOR
        # Leaving would cost the pod its reservation, or the room that victims are making.
        if allocation.reservation_id or pod.nominated == allocation.node_id:
            return self._bind_timeout
        return DEALLOCATION_SECONDS if pod.awaits_free_gpus else UNSCHEDULABLE_SECONDS


def _has_run_out(pod: Pod, allocation: Allocation) -> bool:
    """Return whether a pod has had its own or its quota's duration, which a repeat would outlast too."""
    has_had_own = 0 < pod.duration_ms <= allocation.ends_ms - allocation.granted_ms
    return has_had_own or not allocation.end_imposed


def _amounts_in_use(pod: Pod, allocation: Allocation) -> dict[str, int]:
    """Return a pod's node amounts, without growth that is neither applied nor charged to its node."""
    is_moving = pod.node not in ("", allocation.node_id)
    amounts = Counter(pod.node_resources)
    for kind in pod.charge.resources:  # No pod is evicted because its claims were counted late.
        amounts[kind] = min(amounts[kind], allocation.resources.get(kind, 0))
    if pod.claims and allocation.reservation_id:  # Nor because a draw cannot give up its GPUs.
        amounts[GPU] = allocation.resources.get(GPU, 0)
    if is_moving and pod.actual is None:
        return dict(+amounts)  # It starts there with these.
    actual = Counter(pod.actual)
    for kind in _RESIZABLE_KINDS:
        charged = 0 if is_moving else allocation.resources.get(kind, 0)
        amounts[kind] = min(amounts[kind], max(actual[kind], charged))
    return dict(+amounts)
