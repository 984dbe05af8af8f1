"""Reconciles the pods of each agent, a single pod or a group, with its allocations.

Four rules make this safe after a crash, with stale caches and beside another instance:

1. Requests are exclusive, so an agent never has two.
2. A pod is ungated by one conditional write, which also names its allocation.
3. An allocation is released only if the API server itself confirms that no pod needs it.
4. Every decision follows from the current pods and allocations, never from a transition.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, TypeVar

from raftalloc.api.v1 import allocator_pb2
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model import rejections
from raftalloc.core.model.bindings import UNPLACED
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.placement.affinity import AffinityBuilder
from raftalloc.integrations.kubernetes.placement.handover import Handover
from raftalloc.integrations.kubernetes.placement.requests import build_request
from raftalloc.integrations.kubernetes.runtime.controller import run_components
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue
from raftalloc.integrations.kubernetes.scheduling import pod_actions
from raftalloc.integrations.kubernetes.scheduling.demand import Demand, build_demand, requirements
from raftalloc.integrations.kubernetes.scheduling.members import Members
from raftalloc.integrations.kubernetes.scheduling.supervisor import Supervisor
from raftalloc.integrations.kubernetes.scheduling.waiting import WaitReporter
from raftalloc.integrations.kubernetes.workloads.groups import GroupScheduler
from raftalloc.integrations.kubernetes.workloads.requeue import Requeuer

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.scheduling.view import View

T = TypeVar("T")

WORKERS: Final = 256
LINGER_SECONDS: Final = 0.5
"""During a backlog, requests are collected for this long, so that they share a log entry."""
RETRY_MAX_SECONDS: Final = 30.0
"""Longest delay before a rejected request is submitted again."""
REMIND_SECONDS: Final = 600.0
"""Interval for repeating an event about a lasting condition, before the previous one expires."""
_CATCH_UP_SECONDS: Final = 1.0
_REFUSED: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.FORBIDDEN, HTTPStatus.UNPROCESSABLE_ENTITY)
_GONE: Final = (rejections.ALREADY_ENDED, rejections.UNKNOWN_ALLOCATION)


class PodScheduler:
    """Requests resources for gated pods, ungates them, and frees the resources afterwards.

    Attributes:
        actions: The number of writes so far, by name.
    """

    def __init__(
        self,
        view: View,
        recorder: Recorder,
        nodes_settled: asyncio.Event,
        bind_timeout: float,
        headroom: Mapping[str, int],
    ) -> None:
        self._view = view
        self._recorder = recorder
        self._nodes_settled = nodes_settled
        self._allocator = view.client.allocator
        self._allocations = view.allocations
        self.actions: Counter[str] = Counter()
        self.queue = WorkQueue("pods", self._reconcile, WORKERS)
        self._members = Members(view, self.queue.add)
        requeuer = Requeuer(view, self._members, recorder, self.actions, bind_timeout)
        self._groups = GroupScheduler(view, self._members, self, requeuer)
        self._supervisor = Supervisor(view, recorder, self.actions, bind_timeout, requeuer)
        self.handover = Handover(view, headroom, self._supervisor.victims, self._restart)
        self.waits = WaitReporter(view, recorder, self.handover)
        self._affinity = AffinityBuilder(view)
        self._batch: asyncio.Event | None = None
        self._retries: dict[str, tuple[int, float]] = {}

    async def run(self) -> None:
        await self._nodes_settled.wait()
        await run_components([self.queue, self.waits.queue, self.handover.queue])

    async def _reconcile(self, agent: str) -> None:
        is_group = agent.startswith("group/")
        if is_group or any(pod.is_managed for pod in self._members.of(agent)):
            await self._view.check_rules()
        # The cache may hold only a part of a gang that has just been granted.
        held = await self._allocations.read(agent) if is_group else self._allocations.of(agent)
        if self._members.is_outdated(agent):
            return
        pods = self._members.active(agent)
        owners = _find_owners(pods, held)
        if pods and not (is_group or owners) and await self._supervisor.reclaim(pods[0], held):
            return
        unowned = [each for each in held if each.id not in owners]
        ids = {each.id for each in held}
        spare = [each for each in unowned if each.replaces_id not in ids]
        try:
            if is_group:
                await self._groups.serve(agent, pods, held, spare)
            else:
                await self._serve_pod(agent, pods, held, spare)
        finally:
            await self._supervise(agent, pods, held, owners)
        awaits_job = self._view.jobs.of(agent) and all(pod.is_deleting for pod in pods)
        if not (awaits_job or any(pod.gated for pod in pods)):
            self._retries.pop(agent, None)
            self.waits.stop(agent)

    async def _serve_pod(
        self, agent: str, pods: list[Pod], held: list[Allocation], spare: list[Allocation]
    ) -> None:
        waiting = [pod for pod in pods if pod.is_ready]
        for pod in pods:
            if pod.problem:
                self.tell(agent, [pod], "InvalidAnnotation", pod.problem, warning=True)
        if waiting and not (is_alone := self._groups.may_request_alone(waiting[0])):
            if is_alone is None:
                return
            waiting = []
        await self._serve(agent, waiting, held, spare)

    async def _serve(
        self, agent: str, waiting: Sequence[Pod], held: list[Allocation], spare: list[Allocation]
    ) -> None:
        """Give a single pod a `spare` allocation and release the others, or request one."""
        demand = build_demand(waiting) if waiting else None
        if not held:
            if demand:
                await self.submit(agent, demand)
            else:
                self.waits.stop(agent)
            return
        if demand and spare and demand.is_served_by(spare[0]):
            self.waits.watch(agent, waiting)
            return
        if waiting and self.handover.may_be_in_progress(agent, spare):
            self.queue.add_after(agent, _CATCH_UP_SECONDS)
            return
        pairs = [pair for pair in zip(waiting, spare, strict=False) if self.fits(*pair)]
        if waiting and not pairs and any(each.state == Allocation.STATE_LIVE for each in spare):
            self.back_off(agent)  # A node changed, and raftalloc may not know yet.
        await self.release(agent, spare[len(pairs) :])
        await self.ungate_all(agent, pairs)

    async def ungate_all(self, agent: str, pairs: Sequence[tuple[Pod, Allocation]]) -> None:
        has_waited = self.waits.stop(agent)
        await _for_each(pairs, lambda pair: self._ungate(agent, *pair, has_waited=has_waited))

    def fits(self, pod: Pod, allocation: Allocation) -> bool:
        node = self._view.nodes.items.get(allocation.node_id)
        approval = self.handover.approvals.get(pod.agent)
        is_unplaced = allocation.node_id == UNPLACED
        kinds = pod.resources.keys() - (approval.unknown_kinds if approval else ())
        return (
            allocation.state == Allocation.STATE_LIVE
            and all(allocation.resources.get(kind, 0) >= pod.resources[kind] for kind in kinds)
            and (node is None or node.accepts(requirements(pod)))  # None: the cache is behind.
            and bool(approval or pod.group or not is_unplaced)
            and not self.handover.is_promised(pod, allocation.node_id)
        )

    async def _restart(self, agent: str) -> None:
        """Cancel an agent's pending request, and have it submit another without delay."""
        if agent in self._retries:
            self._retries[agent] = self._retries[agent][0], 0.0
        for each in self._allocations.of(agent):
            if each.state == Allocation.STATE_WAITING:
                await self._end(each)
        self.queue.add(agent)

    async def submit(self, agent: str, demand: Demand) -> None:
        failures, due = self._retries.get(agent, (0, 0.0))
        if (delay := due - asyncio.get_running_loop().time()) > 0:
            self.queue.add_after(agent, delay)
            return
        await self.handover.consider_early(agent, demand.pods)
        avoided = self._supervisor.avoided_nodes(demand.pods)
        request = build_request(self._view, agent, demand, avoided)
        if approval := self.handover.approvals.get(agent):
            approval.apply(request)
        if demand.key:  # A repeated key replays its outcome, so each attempt needs its own.
            request.idempotency.key = f"{demand.key}/{failures}"
        await self._await_batch()
        try:
            response = await self._allocator.allocate(request)
        except (InvalidRequest, Forbidden, Rejected) as error:
            self._reject(agent, demand, str(error), type(error).__name__)
            return
        if response.rejected.code == rejections.AGENT_BUSY:
            self.queue.add_after(agent, _CATCH_UP_SECONDS)
        elif response.HasField("rejected"):
            rejection = response.rejected
            self._reject(agent, demand, f"{rejection.message}; {rejection.remedy}", rejection.code)
        else:
            self.actions["requested"] += 1
            held = list(response.granted.allocations) or [_to_pending(request, response)]
            for allocation in held:
                self._allocations.add(allocation, response.index)
            if demand.key:
                self.back_off(agent)
            elif agent == demand.pods[0].agent:
                # Go on at once, or a granted pod would wait behind the whole backlog.
                await self._serve(agent, demand.pods, held, held)

    async def _await_batch(self) -> None:
        if self._batch is None or self._batch.is_set():
            if len(self.queue) <= WORKERS:
                return
            self._batch = asyncio.Event()
            asyncio.get_running_loop().call_later(LINGER_SECONDS, self._batch.set)
        await self._batch.wait()

    def _reject(self, agent: str, demand: Demand, message: str, code: str) -> None:
        self.actions["rejected"] += 1
        self.handover.watch(agent, demand.pods)
        if self.back_off(agent) > 1:  # At first, a node's update may still be on its way.
            for pod in demand.pods:
                self._recorder.record(pod.reference, "Rejected", message, warning=True, topic=code)

    def back_off(self, agent: str) -> int:
        """Delay an agent's next request, and return its number of failed ones."""
        failures = self._retries.get(agent, (0, 0.0))[0] + 1
        delay = min(0.25 * (1 << min(failures, 10)), RETRY_MAX_SECONDS)
        self._retries[agent] = failures, asyncio.get_running_loop().time() + delay
        self.queue.add_after(agent, delay)
        return failures

    async def _ungate(
        self, agent: str, pod: Pod, allocation: Allocation, *, has_waited: bool
    ) -> None:
        approval = self.handover.approvals.get(agent) if allocation.node_id == UNPLACED else None
        affinity = await self._affinity.build(pod, allocation, approval.barred if approval else ())
        try:
            is_written = await pod_actions.ungate(self._view.api, pod, allocation, affinity)
        except ApiError as error:
            if error.status not in _REFUSED:
                raise
            # An admission policy may object for good, so do not hold the resources meanwhile.
            self._recorder.record(pod.reference, "UngateFailed", str(error), warning=True)
            self.back_off(agent)
            await self.release(agent, [allocation])
            return
        self._members.mark_outdated(pod)
        self.actions["ungated"] += is_written
        if is_written and (has_waited or approval):
            place = (
                f"without a node: {approval.reason}"
                if approval
                else f"on node {allocation.node_id}"
            )
            message = f"Granted allocation {allocation.id} {place}"
            self._recorder.record(pod.reference, "Granted", message)

    async def release(self, agent: str, allocations: list[Allocation]) -> None:
        if not allocations:
            return
        if await self._members.is_current(agent):
            await _for_each(allocations, self._end)
        self.queue.add_after(agent, _CATCH_UP_SECONDS)

    async def _end(self, allocation: Allocation) -> None:
        agent = allocation.agent_id
        try:
            if allocation.state == Allocation.STATE_WAITING:
                cancel = allocator_pb2.CancelRequest(request_id=allocation.id, agent_id=agent)
                await self._allocator.cancel(cancel)
            else:
                release = allocator_pb2.ReleaseRequest(
                    allocation_id=allocation.id,
                    fencing_token=allocation.fencing_token,
                    agent_id=agent,
                )
                await self._allocator.release(release)
            self.actions["released"] += 1
        except Rejected as error:
            if error.code == rejections.NOT_WAITING:
                return  # It may have been granted meanwhile, and then its event is on the way.
            if error.code not in _GONE:
                raise
        self._allocations.forget(allocation.id)

    async def _supervise(
        self, agent: str, pods: list[Pod], held: list[Allocation], owners: dict[int, Pod]
    ) -> None:
        by_id = {each.id: each for each in held}

        async def check(pod: Pod) -> None:
            allocation = by_id.get(pod.allocation_id)
            delay = None
            if allocation and owners.get(allocation.id) is pod:
                delay = await self._supervisor.check(pod, allocation)
            elif allocation and pod.owns(allocation):
                delay = await self._supervisor.evict_duplicate(pod)
            elif (cached := self._allocations.get(pod.allocation_id)) and pod.owns(cached):
                return  # It is the pod's other agent that holds it.
            elif agent == pod.agent:
                delay = await self._supervisor.check_unallocated(pod)
            else:
                self.queue.add(pod.agent)
            if delay:
                self.queue.add_after(agent, delay)

        await _for_each([pod for pod in pods if pod.allocation_id], check)

    def tell(
        self, agent: str, pods: Sequence[Pod], reason: str, message: str, *, warning: bool = False
    ) -> None:
        for pod in pods:
            self._recorder.record(pod.reference, reason, message, warning=warning)
        self.queue.add_after(agent, REMIND_SECONDS)


def _find_owners(pods: Sequence[Pod], held: Sequence[Allocation]) -> dict[int, Pod]:
    """Return the oldest pod that was ungated for each allocation, by allocation ID."""
    by_id = {each.id: each for each in held}
    return {
        pod.allocation_id: pod
        for pod in reversed(pods)
        if pod.allocation_id in by_id and pod.owns(by_id[pod.allocation_id])
    }


def _to_pending(
    request: allocator_pb2.AllocateRequest, response: allocator_pb2.AllocateResponse
) -> Allocation:
    return Allocation(
        id=response.queued.request_id,
        state=Allocation.STATE_WAITING,
        agent_id=request.agent_id,
        resources=request.resources,
        waiting_count=request.count,
    )


async def _for_each(items: Sequence[T], call: Callable[[T], Awaitable[None]]) -> None:
    """Call on every item, several at a time, and then raise the first error."""
    if len(items) == 1:
        await call(items[0])
        return
    results: list[BaseException | None] = []
    for start in range(0, len(items), WORKERS):
        calls = map(call, items[start : start + WORKERS])
        results += await asyncio.gather(*calls, return_exceptions=True)
    if error := next(filter(None, results), None):
        raise error
