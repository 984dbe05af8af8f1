"""Decide when a suspended Job should create a real pod before its turn.

Admission can change a pod in any way, so a prediction from the template must not be what keeps a Job
waiting. To *sample* a Job is to resume it without a grant. Its pods are gated, and the first corrects
the prediction (see `caches.jobs`). If the corrected request must wait, the Job is suspended again,
which also resets its deadline.

A Job is sampled if its request is rejected. It is sampled before its first request if that would
preempt, or if admission is likely to matter: it has a RuntimeClass, or only a taint keeps it off a node.
Of similar Jobs, only one is sampled for that last reason, and the others assume that admission adds the
same to their pods.
"""

import math
from collections import Counter
from dataclasses import replace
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
"""Similar Jobs wait this long for the pod of a sampled one."""
VALID_SECONDS: Final = 1_800.0
"""A sample is trusted for this long, since the cluster's admission rules can change."""
_ROLE_TAINT_PREFIX: Final = "node-role.kubernetes.io/"


class _Attempt(NamedTuple):
    """The event loop time at which a Job was sampled, and whether its pod is still awaited."""

    started_at: float
    is_open: bool


class _Shared(NamedTuple):
    """The sampling of one Job on behalf of similar ones, which holds until an event loop time.

    `pods` are its projected pod and its real one, or None while that is awaited.
    """

    owner: Pod
    until: float
    pods: tuple[Pod, Pod] | None = None


class Sampler:
    """Remembers when each Job was sampled, and what admission does to each kind of template."""

    def __init__(self, view: View) -> None:
        self._view = view
        self._jobs = view.jobs
        self._attempts: dict[str, _Attempt] = {}
        self._shared: dict[Hashable, _Shared] = {}
        """By `_template_key`."""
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
            return is_rejected and age > (VALID_SECONDS if has_sample else CREATION_SECONDS)
        return is_rejected or self._is_doubtful(job)

    async def start(self, job: Job) -> bool:
        """Resume a Job. If that is not possible yet, a change to the Job is on its way."""
        if not self._find_shared(job):  # Similar Jobs must see this before the first await.
            self._share(job, CREATION_SECONDS)
        if not (job.has_stopped and await job_actions.resume(self._view.api, job)):
            return False
        self._jobs.drop_sample(job)
        self._attempts[job.pod.uid] = _Attempt(monotonic(), is_open=True)
        return True

    def was_sampled(self, job: Job) -> bool:
        """Return whether a Job has been seen to create a pod, or been resumed for that."""
        attempt = self._attempts.get(job.pod.uid)
        return attempt is not None and attempt.started_at > -math.inf

    def awaits_similar(self, job: Job) -> bool:
        """Return whether a Job should wait for the sample of a similar one."""
        shared = self._find_shared(job)
        if not shared or shared.pods or job.pod.uid in self._attempts or not job.is_suspended:
            return False
        other = self._jobs.owner_of(shared.owner)
        is_due = other and other.pod.uid != job.pod.uid and not other.has_created_nothing
        return bool(is_due) and self._is_doubtful(job)

    def publish(self, job: Job) -> None:
        """Offer a sampled Job's first pod to similar Jobs."""
        attempt = self._attempts.get(job.pod.uid)
        if attempt and attempt.is_open and (sample := self._jobs.sample_of(job)):
            self._attempts[job.pod.uid] = attempt._replace(is_open=False)
            self._share(job, VALID_SECONDS, (self._jobs.project(job), sample))

    def borrow(self, job: Job) -> bool:
        """Give a doubtful Job a sample made from that of a similar Job. Return whether it got one."""
        if job.pod.uid in self._attempts or self._jobs.sample_of(job) or not job.is_suspended:
            return False
        shared = self._find_shared(job)
        if not (shared and shared.pods and self._is_doubtful(job)):
            return False
        self._jobs.set_sample(job, _apply_admission(self._jobs.predict(job), *shared.pods))
        # If its request is rejected, it is sampled itself at once.
        self._attempts[job.pod.uid] = _Attempt(-math.inf, is_open=False)
        return True

    def _share(self, job: Job, seconds: float, pods: tuple[Pod, Pod] | None = None) -> None:
        now = monotonic()
        self._shared = {key: each for key, each in self._shared.items() if each.until > now}
        self._shared[_template_key(job)] = _Shared(job.pod, now + seconds, pods)

    def _find_shared(self, job: Job) -> _Shared | None:
        shared = self._shared.get(_template_key(job)) if self._shared else None
        return shared if shared and shared.until > monotonic() else None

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
        if job.template["spec"].get("runtimeClassName"):
            return True
        return any(
            _lacks_only_toleration(job.pod, node) for node in self._view.nodes.items.values()
        )


def _apply_admission(pod: Pod, before: Pod, after: Pod) -> Pod:
    """Give a pod the amounts and the node rules that admission has added to a similar one."""
    rules = requirements(after)
    return replace(
        pod,
        resources=Counter(pod.resources) + (Counter(after.resources) - Counter(before.resources)),
        requests=Counter(pod.requests) + (Counter(after.requests) - Counter(before.requests)),
        gated=replace(requirements(pod), selector=rules.selector, tolerations=rules.tolerations),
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
