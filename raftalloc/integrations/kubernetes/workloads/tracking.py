"""Keep a preemption from counting as a failure of the victim's Job, and keep every other result counted.

A Job counts the end of a pod only if the pod has the Job's finalizer. A pod without it is *untracked*.

kube-scheduler chooses the victims of a pod with rules that raftalloc does not model, and deletes them
without notice. So the pods that it might choose are untracked before that pod is ungated. Any other of
its victims is untracked once it terminates, which is in time unless the Job has counted it by then.

Invariant: an untracked pod that is not deleted is tracked again, at once if it ends. Its Job may have
created a replacement meanwhile, but that is gated, and is deleted again.
"""

from itertools import chain, islice
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import ApiError
from raftalloc.integrations.kubernetes.placement.demand import requirements
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue, for_each, monotonic
from raftalloc.integrations.kubernetes.writes import pod_actions
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod

UNTRACKED_SECONDS: Final = 8.0
"""The time within which an untracked pod is expected to be deleted."""
UNTRACKED_MAX_SECONDS: Final = 60.0
"""The same while kube-scheduler has yet to try a pod that could preempt it."""
CANDIDATES_MAX: Final = 64
"""The most pods that are untracked for one preemptor. Each costs four requests."""
_WORKERS: Final = 32
_log = get_logger(__name__)


class Tracking:
    """Removes and restores the finalizers of the pods of queued Jobs. The queue's keys are pod UIDs."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._pods: dict[str, Pod] = {}
        """The last version of each pod that needs a change."""
        self._since: dict[str, float] = {}
        """When each running pod was first seen untracked, or last needed to be."""
        self.queue = WorkQueue("tracking", self._reconcile, _WORKERS)
        view.pods.subscribe(self._on_pod)

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        # A pod that leaves the cache may have failed, which must count.
        pod = new or old
        if pod and (_needs_change(pod) or pod.uid in self._pods):
            self._pods[pod.uid] = pod
            self.queue.add(pod.uid)

    async def prepare_victims(
        self, preemptor: Pod, count: int, expected_nodes: Sequence[str]
    ) -> None:
        """Untrack the pods that kube-scheduler might preempt for `count` gated pods like `preemptor`.

        If there are too many, only a pod that has `expected_nodes` justifies the requests.
        """
        occupancy = self._view.occupancy
        has_lower = any(priority < preemptor.priority for priority in occupancy.priorities)
        if not (has_lower and requirements(preemptor).may_preempt):
            return
        nodes = dict.fromkeys(chain(expected_nodes, self._view.nodes.items))
        found = self._find_candidates(preemptor, count, nodes)
        candidates = list(islice(found, CANDIDATES_MAX + 1))
        if expected_nodes or len(candidates) <= CANDIDATES_MAX:
            await for_each(candidates[:CANDIDATES_MAX], self._untrack)

    def _find_candidates(self, preemptor: Pod, count: int, names: Iterable[str]) -> Iterator[Pod]:
        view = self._view
        may_conflict = view.occupancy.may_conflict(preemptor)
        for node in filter(None, map(view.nodes.items.get, names)):
            pods = [
                pod
                for pod in view.occupancy.on(node.name)
                if pod.priority < preemptor.priority and pod.group and not pod.is_deleting
            ]
            is_usable = pods and node.accepts(requirements(preemptor))
            if is_usable and (may_conflict or not self._has_room(node, preemptor, count)):
                yield from filter(view.jobs.owner_of, pods)

    def _has_room(self, node: Node, pod: Pod, count: int) -> bool:
        others = self._view.occupancy.on(node.name)
        return all(
            count * amount + sum(other.requests.get(name, 0) for other in others)
            <= node.offers.get(name, 0)
            for name, amount in pod.requests.items()
        )

    async def _untrack(self, pod: Pod) -> None:
        if pod.uid in self._since:
            self._since[pod.uid] = monotonic()
            return
        try:
            await pod_actions.untrack(self._view.api, pod)
        except ApiError as error:
            if error.is_transient:
                raise
            # It is only a precaution, and must not block the preemptor.
            _log.warning("a preemption may count as a failure", pod=pod.key, error=str(error))

    async def _reconcile(self, uid: str) -> None:
        pod = self._pods.get(uid)
        if pod is None:
            return
        job = self._view.jobs.owner_of(pod)
        is_running = self._view.pods.items.get(pod.key) is pod and not pod.has_succeeded
        if job and _needs_change(pod):
            if pod.is_deleting:
                await pod_actions.untrack(self._view.api, pod)
            elif is_running and (job.is_suspended or self._may_be_deleted_soon(pod)):
                self.queue.add_after(uid, 1)
                return
            else:
                self._since.pop(uid, None)
                await pod_actions.track(self._view.api, pod)
        if self._pods[uid] is pod:
            del self._pods[uid]
            self._since.pop(uid, None)

    def _may_be_deleted_soon(self, pod: Pod) -> bool:
        seconds = monotonic() - self._since.setdefault(pod.uid, monotonic())
        if not UNTRACKED_SECONDS <= seconds < UNTRACKED_MAX_SECONDS:
            return seconds < UNTRACKED_SECONDS
        unbound = (other for other in self._view.occupancy.unbound() if other.is_managed)
        return any(other.priority > pod.priority and not other.unschedulable for other in unbound)


def _needs_change(pod: Pod) -> bool:
    if pod.deletion:
        return pod.deletion.is_preemption and not pod.is_untracked
    return pod.is_untracked and bool(pod.node)
