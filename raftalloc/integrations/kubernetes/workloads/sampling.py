"""Decide when a suspended Job should create a real pod before its turn.

Admission can change a pod in any way, so a prediction from the template must not be what keeps a Job
waiting. To *sample* a Job is to resume it without a grant. Its pods are gated, and the first corrects
the prediction (see `caches.jobs`). If the corrected request must wait, the Job is suspended again at
once, which also resets its deadline.

A Job is sampled if its request is rejected. It is sampled before its first request if admission is
likely to matter: it has a RuntimeClass, or only a taint keeps it off a node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.integrations.kubernetes.placement.demand import node_needs, requirements
from raftalloc.integrations.kubernetes.runtime.workqueue import monotonic
from raftalloc.integrations.kubernetes.writes import job_actions

if TYPE_CHECKING:
    from collections.abc import Hashable

    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod

CREATION_SECONDS: Final = 10.0
"""A sampled Job has this long to create a pod."""
RETRY_SECONDS: Final = 60.0
"""If it creates none, it is sampled again after this long."""
VALID_SECONDS: Final = 1_800.0
"""A sample is trusted for this long, since the cluster's admission rules can change."""
_ROLE_TAINT_PREFIX: Final = "node-role.kubernetes.io/"


class _Attempt(NamedTuple):
    """The event loop time at which a Job was sampled, and whether its pod is still awaited."""

    started_at: float
    is_open: bool


class Sampler:
    """Remembers when each Job was sampled, and the templates that admission leaves as they are."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._jobs = view.jobs
        self._attempts: dict[str, _Attempt] = {}
        self._confirmed: dict[Hashable, float] = {}
        """The time until which Jobs with a `_template_key` need no sample before their request."""
        view.jobs.cache.subscribe(self._on_job)

    def _on_job(self, _key: str, old: Job | None, new: Job | None) -> None:
        if old and (new is None or new.pod.uid != old.pod.uid):
            self._attempts.pop(old.pod.uid, None)

    def is_due(self, job: Job, *, is_rejected: bool) -> bool:
        """Return whether to sample a Job that has no request."""
        if not job.is_suspended:
            return False
        has_sample = self._jobs.sample_of(job) is not None
        if has_sample:  # It may come from an earlier start.
            self._attempts.setdefault(job.pod.uid, _Attempt(monotonic(), is_open=False))
        if attempt := self._attempts.get(job.pod.uid):
            age = monotonic() - attempt.started_at
            return is_rejected and age > (VALID_SECONDS if has_sample else RETRY_SECONDS)
        return is_rejected or self._is_doubtful(job)

    async def start(self, job: Job) -> bool:
        """Resume a Job. If that is not possible yet, a change to the Job is on its way."""
        if not (job.has_stopped and await job_actions.resume(self._view.api, job)):
            return False
        self._jobs.drop_sample(job)
        self._attempts[job.pod.uid] = _Attempt(monotonic(), is_open=True)
        return True

    def seconds_left(self, job: Job) -> float:
        """Return how much longer to wait for a sampled Job's first pod, or 0."""
        attempt = self._attempts.get(job.pod.uid)
        if attempt is None or not attempt.is_open:
            return 0
        if self._jobs.sample_of(job) is None:
            return max(0, attempt.started_at + CREATION_SECONDS - monotonic())
        self._attempts[job.pod.uid] = attempt._replace(is_open=False)
        if not self.is_mispredicted(job):
            now = monotonic()
            self._confirmed = {key: end for key, end in self._confirmed.items() if end > now}
            self._confirmed[_template_key(job)] = now + VALID_SECONDS
        return 0

    def is_recent(self, job: Job) -> bool:
        """Return whether a Job may be running only because it was sampled."""
        attempt = self._attempts.get(job.pod.uid)
        return attempt is not None and monotonic() < attempt.started_at + 2 * CREATION_SECONDS

    def is_mispredicted(self, job: Job) -> bool:
        """Return whether a Job's real pods differ from its template in size or in usable nodes."""
        sample = self._jobs.sample_of(job)
        if sample is None:
            return False
        predicted = self._jobs.project(job)
        return sample.resources != predicted.resources or any(
            node.accepts(requirements(sample)) != node.accepts(requirements(predicted))
            for node in self._view.nodes.items.values()
        )

    def _is_doubtful(self, job: Job) -> bool:
        if self._confirmed.get(_template_key(job), 0) > monotonic():
            return False
        if job.template["spec"].get("runtimeClassName"):
            return True
        return any(
            _lacks_only_toleration(job.pod, node) for node in self._view.nodes.items.values()
        )


def _template_key(job: Job) -> Hashable:
    pod = job.pod
    runtime_class = job.template["spec"].get("runtimeClassName")
    return pod.namespace, runtime_class, node_needs(pod), frozenset(pod.requests)


def _lacks_only_toleration(pod: Pod, node: Node) -> bool:
    """Return whether a toleration would let a pod use a node other than one of the control plane."""
    if not node.taints or any(taint.key.startswith(_ROLE_TAINT_PREFIX) for taint in node.taints):
        return False
    spec = requirements(pod)
    fits = all(amount <= node.offers.get(name, 0) for name, amount in pod.requests.items())
    return fits and spec.selector.matches(node.labels) and not node.accepts(spec)
