"""Record events that explain why a pod's request is pending."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.allocator_pb2 import Blocker, ExplainRequest
from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.core.model.rejections import NO_CAPACITY, QUOTA_EXCEEDED
from raftalloc.integrations.kubernetes.model.pods import is_provided
from raftalloc.integrations.kubernetes.placement.demand import requirements
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue
from raftalloc.integrations.kubernetes.scheduling.causes import describe_wait

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.integrations.kubernetes.apiserver.events import Recorder
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.placement.handover import Handover

FIRST_SECONDS: Final = 1.0
"""A shorter wait gets no event."""
INTERVAL_MAX_SECONDS: Final = 600.0
_SHORTAGES: Final = (NO_CAPACITY, "NO_DEVICE")


class WaitReporter:
    """Explains each pending request at doubling intervals, and records an event if the cause is new.

    It also tells `handover` which agents (pods or groups) are waiting.
    """

    def __init__(self, view: View, recorder: Recorder, handover: Handover) -> None:
        self._view = view
        self._recorder = recorder
        self._handover = handover
        self._waiting: dict[str, Sequence[Pod]] = {}
        """The pods of each waiting agent."""
        self._intervals: dict[str, float] = {}
        """The seconds between explanations, for the agents that have had an event."""
        self._blockers: dict[str, Sequence[Blocker]] = {}
        """The causes in each agent's last explanation."""
        self.queue = WorkQueue("explanations", self._explain)

    def watch(self, agent: str, pods: Sequence[Pod]) -> None:
        """Note that an agent's request is pending. Repeated calls only update its pods."""
        if agent not in self._waiting:
            self.queue.add_after(agent, FIRST_SECONDS)
        self._waiting[agent] = pods
        self._handover.watch(agent, pods)

    def is_waiting(self, agent: str) -> bool:
        """Return whether an agent has had a pending request since its pods last started."""
        return agent in self._waiting

    def is_delayed_by(self, pod: Pod) -> bool:
        """Return whether a request waits for the quota or a provider's kind that a pod holds."""
        for agent, blockers in self._blockers.items():
            waiting = self._waiting[agent][0]
            for blocker in blockers if waiting.group != pod.group else ():
                if blocker.code == QUOTA_EXCEEDED:
                    # A quota above the other namespace may cover the pod's too.
                    if waiting.namespace == pod.namespace or waiting.namespace != blocker.subject:
                        return True
                elif blocker.kind in pod.resources and is_provided(blocker.kind):
                    return True
        return False

    def awaits_node_of(self, pod: Pod) -> bool:
        """Return whether a request that could use a pod's node lacks a kind that the pod holds there."""
        node = self._view.nodes.items.get(pod.node)
        if node is None or node.cordon_reason:
            return False
        held = {"", *pod.resources}  # A shortage need not name one kind.
        for agent, blockers in self._blockers.items():
            waiting = self._waiting[agent]
            lacking = {each.kind for each in blockers if each.code in _SHORTAGES}
            if (
                waiting[0].group != pod.group
                and lacking & held
                and any(node.accepts(requirements(each)) for each in waiting)
            ):
                return True
        return False

    def stop(self, agent: str) -> bool:
        """Stop reporting on an agent. Return whether its pods got an event about the wait."""
        self._waiting.pop(agent, None)
        self._blockers.pop(agent, None)
        self._handover.stop(agent)
        return self._intervals.pop(agent, None) is not None

    async def _explain(self, agent: str) -> None:
        """Report on an agent's pending request, and schedule the next report while it waits."""
        allocations = self._view.allocations.of(agent)
        pending = [request for request in allocations if request.state == Allocation.STATE_WAITING]
        if pending:
            await self._report(agent, pending[0].id)
        if agent in self._waiting:
            self.queue.add_after(agent, self._intervals.get(agent, FIRST_SECONDS))

    async def _report(self, agent: str, request_id: int) -> None:
        request = ExplainRequest(request_id=request_id, without_estimate=True)
        explanation = await self._view.client.allocator.explain(request)
        # During the call, the request may have left the queue (position 0), or `stop` may have run.
        if not explanation.position or agent not in self._waiting:
            return
        pods = self._waiting[agent]
        self._blockers[agent] = explanation.blockers
        causes = await describe_wait(self._view, pods[0], explanation)
        if agent not in self._waiting:
            return
        message = (
            f"{causes}. Request {request_id} is at position {explanation.position} in the queue"
        )
        # The recorder treats events with equal topics as repeats. This one omits the position and
        # the amounts, so that only a new cause gives a new event.
        cause_keys = [
            (blocker.code, blocker.kind, blocker.rule) for blocker in explanation.blockers
        ]
        topic = repr([request_id, *cause_keys])
        for pod in pods:
            self._recorder.record(pod.reference, "Queued", message, topic=topic)
        # The first interval is thus four times `FIRST_SECONDS`.
        previous = self._intervals.get(agent, 2 * FIRST_SECONDS)
        self._intervals[agent] = min(2 * previous, INTERVAL_MAX_SECONDS)
