"""Keep pods out of the queue while an object that they name is missing.

The API server accepts such a pod, but kube-scheduler gives it no node. Its request would take quota,
and could preempt for that quota.
"""

from itertools import chain
from typing import TYPE_CHECKING, Protocol

from raftalloc.integrations.kubernetes.model.placement_rules import DEFAULT_SCHEDULER, PodSelector
from raftalloc.integrations.kubernetes.placement.demand import requirements

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue


class Report(Protocol):
    """Records an event about a lasting condition of an agent's pods."""

    def __call__(
        self, agent: str, pods: Sequence[Pod], reason: str, message: str, *, warning: bool
    ) -> None: ...


class Prerequisites:
    """Each check reports what an agent's pods lack, and has the agent reconciled once it appears."""

    def __init__(self, view: View, queue: WorkQueue, report: Report) -> None:
        self._view = view
        self._queue = queue
        self._report = report
        self._lacking_volumes: dict[str, Sequence[Pod]] = {}
        self._lacking_peers: dict[str, PodSelector] = {}
        view.volumes.claims.subscribe(self._on_volume)
        view.volumes.classes.subscribe(self._on_volume)
        view.pods.subscribe(lambda _key, _old, pod: self._on_pod(pod))
        view.jobs.cache.subscribe(lambda _key, _old, job: self._on_pod(job.pod if job else None))

    def lacks_volume(self, agent: str, pods: Sequence[Pod]) -> bool:
        if problem := self._view.volumes.find_problem(pods):
            self._lacking_volumes[agent] = pods
            self._report(agent, pods, "WaitingForVolume", problem, warning=True)
        return bool(problem)

    def lacks_claim(self, agent: str, pods: Sequence[Pod]) -> bool:
        """Return whether a claim is missing or closed, or lacks its class. A remedy changes the pods."""
        problem = next(filter(None, (pod.charge.problem for pod in pods)), "")
        if problem:
            self._report(agent, pods, "WaitingForClaim", problem, warning=True)
        return bool(problem)

    def lacks_peer(self, agent: str, pods: Sequence[Pod]) -> bool:
        """Return whether a required pod affinity matches no pod, not even one that is still queued."""
        checked = (pod for pod in pods if pod.scheduler == DEFAULT_SCHEDULER)
        for selector in {peer for pod in checked for peer in requirements(pod).peers}:
            templates = (job.pod for job in self._view.jobs.cache.items.values())
            candidates = chain(pods, self._view.pods.items.values(), templates)
            if not any(selector.matches(pod.namespace, pod.labels) for pod in candidates):
                self._lacking_peers[agent] = selector
                message = "No pod matches the labelSelector of the required podAffinity; create one"
                self._report(agent, pods, "WaitingForPeer", message, warning=True)
                return True
        return False

    def forget(self, agent: str) -> None:
        self._lacking_volumes.pop(agent, None)
        self._lacking_peers.pop(agent, None)

    def _on_volume(self, *_change: object) -> None:
        for agent, pods in list(self._lacking_volumes.items()):
            if not self._view.volumes.find_problem(pods):
                self._wake(agent)

    def _on_pod(self, pod: Pod | None) -> None:
        for agent, selector in list(self._lacking_peers.items()):
            if pod and selector.matches(pod.namespace, pod.labels):
                self._wake(agent)

    def _wake(self, agent: str) -> None:
        self.forget(agent)
        self._queue.add(agent)
