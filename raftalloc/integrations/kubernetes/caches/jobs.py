"""Follow the Jobs that are queued through `spec.suspend`, and predict their pods.

A suspended Job has no pods, so its request is built from *expected pods*: copies of its template,
one for each pod that it would create if it were resumed. `Job.pod` is that template, with the Job's
name and UID. A *group* is the agent ID under which the pods of one or more Jobs are requested together.

An expected pod has the defaults of LimitRanges, but lacks whatever else admission adds. So once
a Job has had a real gated pod, that *sample* corrects its expected pods, until the template changes.
"""

import asyncio
from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1.types_pb2 import PRIORITY_UNSPECIFIED, Priority
from raftalloc.integrations.kubernetes.apiserver.api import JOBS, ApiError, Resource
from raftalloc.integrations.kubernetes.apiserver.cache import Cache
from raftalloc.integrations.kubernetes.caches.admission import Admission
from raftalloc.integrations.kubernetes.model.charges import NO_CHARGE, Charge
from raftalloc.integrations.kubernetes.model.jobs import count_wanted, project_job, project_template
from raftalloc.integrations.kubernetes.model.pods import with_charge, with_priority
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object
    from raftalloc.integrations.kubernetes.caches.claims import Claims
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.pods import Pod

PRIORITY_CLASSES: Final = Resource("apis/scheduling.k8s.io/v1", "priorityclasses")
PERMISSION_RETRY_SECONDS: Final = 60.0
_REVIEWS: Final = Resource("apis/authorization.k8s.io/v1", "selfsubjectaccessreviews")
_log = get_logger(__name__)


class _Permission(NamedTuple):
    """The `resourceAttributes` of an access review."""

    group: str
    resource: str
    subresource: str
    verb: str

    def __str__(self) -> str:
        return f"{self.verb} {self.resource}/{self.subresource}".rstrip("/")


_PERMISSIONS: Final = (
    _Permission("batch", "jobs", "", "list"),
    _Permission("batch", "jobs", "", "watch"),
    _Permission("batch", "jobs", "", "patch"),
    _Permission("batch", "jobs", "status", "patch"),
    _Permission("scheduling.k8s.io", "priorityclasses", "", "list"),
    _Permission("scheduling.k8s.io", "priorityclasses", "", "watch"),
)


class _PriorityClass(NamedTuple):
    value: int = 0
    may_preempt: bool = True
    is_default: bool = False


def _project_class(body: Object) -> _PriorityClass:
    may_preempt = body.get("preemptionPolicy") != "Never"
    return _PriorityClass(body.get("value", 0), may_preempt, body.get("globalDefault", False))


class Jobs:
    """The queued and admitted Jobs. Without the permissions to manage them, there are none.

    Attributes:
        synced: Set once the Jobs are listed, or a permission is known to be missing.
    """

    def __init__(self, api: Api, cluster: str, pods: Cache[Pod], claims: Claims) -> None:
        self._api = api
        self._cluster = cluster
        self._claims = claims
        self._charges: dict[str, Charge] = {}
        """The charge with which each Job that has claims last expected pods, by the Job's UID."""
        self.admission = Admission(api)
        self.cache = Cache(api, JOBS, partial(project_job, cluster=cluster))
        self._classes = Cache(api, PRIORITY_CLASSES, _project_class)
        self.synced = asyncio.Event()
        self._by_uid: dict[str, Job] = {}
        self._by_group: dict[str, dict[str, Job]] = {}
        self._ungrouped: dict[str, dict[str, Pod]] = {}
        """The pods without a group, by the UID of their owner and then their own."""
        self._samples: dict[str, Pod] = {}
        """The sample of each Job that has one, by the Job's UID."""
        self._listeners: list[Callable[[str], None]] = []
        self.cache.subscribe(self._on_job)
        self._classes.subscribe(lambda *_: self._notify(*self._by_group))
        pods.subscribe(self._on_pod)
        claims.subscribe(self._on_claims)

    def subscribe(self, listener: Callable[[str], None]) -> None:
        """Call `listener` with the agent ID of each group whose Jobs change."""
        self._listeners.append(listener)

    async def run(self) -> None:
        await self._await_permissions()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.admission.run())
            await self.admission.synced()
            for cache in (self._classes, self.cache):
                tasks.create_task(cache.run())
                await cache.synced.wait()
            self.synced.set()

    async def _await_permissions(self) -> None:
        while True:
            try:
                missing = [
                    permission
                    for permission in _PERMISSIONS
                    if not await self._is_allowed(permission)
                ]
            except ApiError as error:
                if error.status != HTTPStatus.FORBIDDEN:
                    await asyncio.sleep(1)
                    continue
                missing = [_Permission("", _REVIEWS.plural, "", "create")]
            if not missing:
                return
            if not self.synced.is_set():
                names = ", ".join(map(str, missing))
                _log.warning("Job admission is disabled", missing_permissions=names)
            self.synced.set()
            await asyncio.sleep(PERMISSION_RETRY_SECONDS)

    async def _is_allowed(self, permission: _Permission) -> bool:
        body = {"spec": {"resourceAttributes": permission._asdict()}}
        review = await self._api.create(_REVIEWS.path(), body)
        return bool(review["status"]["allowed"])

    def _notify(self, *groups: str) -> None:
        for group in groups:
            for listener in self._listeners:
                listener(group)

    def _on_claims(self) -> None:
        for uid, charge in self._charges.items():
            job = self._by_uid[uid]
            if self.predict(job).charge != charge:
                self._notify(job.pod.group)

    def _on_job(self, _key: str, old: Job | None, new: Job | None) -> None:
        if old:
            del self._by_uid[old.pod.uid]
            self._charges.pop(old.pod.uid, None)
            del self._by_group[old.pod.group][old.pod.uid]
            if not self._by_group[old.pod.group]:
                del self._by_group[old.pod.group]
            if not (new and _is_same_template(old.pod, new.pod)):
                self._samples.pop(old.pod.uid, None)
        if new:
            self._by_uid[new.pod.uid] = new
            self._by_group.setdefault(new.pod.group, {})[new.pod.uid] = new
        self._notify(*(job.pod.group for job in (old, new) if job))

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        if old and old.owner and not old.group:
            del self._ungrouped[old.owner][old.uid]
            if not self._ungrouped[old.owner]:
                del self._ungrouped[old.owner]
        if new and new.owner and not new.group:
            self._ungrouped.setdefault(new.owner, {})[new.uid] = new
        pod = new or old
        if pod and (job := self.owner_of(pod)):
            self._notify(job.pod.group)

    def owner_of(self, pod: Pod) -> Job | None:
        return self._by_uid.get(pod.owner)

    def of(self, group: str) -> list[Job]:
        """Return the Jobs of a group, oldest first."""
        jobs = self._by_group.get(group, {}).values()
        return sorted(jobs, key=lambda job: (job.pod.created, job.pod.name))

    def ungrouped(self, job: Job) -> list[Pod]:
        """Return the pods that a Job has created from a template without the group."""
        return [pod for pod in self._ungrouped.get(job.pod.uid, {}).values() if not pod.is_deleting]

    def record_sample(self, job: Job, members: Collection[Pod]) -> None:
        """Keep one of a Job's gated pods among its group's `members` as its sample, if there is any."""
        for pod in members:
            if pod.owner == job.pod.uid and pod.awaits_grant:
                self.set_sample(job, pod)

    def sample_of(self, job: Job) -> Pod | None:
        return self._samples.get(job.pod.uid)

    def set_sample(self, job: Job, pod: Pod) -> None:
        """Keep a pod as a sample, without what is particular to its own claims."""
        claims = tuple(each._replace(claim="") if each.template else each for each in pod.claims)
        self._samples[job.pod.uid] = replace(with_charge(pod, NO_CHARGE), claims=claims)

    def drop_sample(self, job: Job) -> None:
        self._samples.pop(job.pod.uid, None)

    def labelled_priority(self, pod: Pod) -> Priority.ValueType:
        """Return the priority that the label of a pod's Job sets, or else 0."""
        job = self.owner_of(pod)
        return job.priority if job else PRIORITY_UNSPECIFIED

    def is_labelled(self, pod: Pod) -> bool:
        """Return whether a pod's request may stem from its Job's present or past priority label."""
        job = self.owner_of(pod)
        return job is not None and (job.was_labelled or bool(job.priority))

    def expected(self, job: Job, members: Collection[Pod]) -> list[Pod]:
        """Return an `ExpectedPod` for each pod that a Job lacks among its group's `members`."""
        own = [pod for pod in members if pod.owner == job.pod.uid]
        present = sum(_counts_as_present(pod, job) for pod in own)
        missing = count_wanted(job, own) - present
        predicted = self.predict(job)
        if predicted.claims:
            self._charges[job.pod.uid] = predicted.charge
        return [predicted] * missing

    def all_expected(self) -> Iterator[tuple[Pod, int]]:
        """Yield the pod of each Job, and the number that it runs at once."""
        return ((self.predict(job), job.wanted) for job in self._by_uid.values())

    def project(self, job: Job) -> Pod:
        """Return a Job's template with the defaults of its namespace."""
        return project_template(self.admission.apply(job.template), self._cluster)

    def predict(self, job: Job) -> Pod:
        """Return a Job's expected pod: its template with all defaults, corrected by its sample."""
        priority_class = self._priority_class(job)
        pod = with_priority(
            self.project(job), priority_class.value, may_preempt=priority_class.may_preempt
        )
        if sample := self._samples.get(job.pod.uid):
            pod = replace(
                pod,
                resources=sample.resources,
                rounding=sample.rounding,
                gated=sample.gated,  # Admission can add node selectors and tolerations.
                labels=sample.labels,
                requests=sample.requests,
                priority=sample.priority,
                has_chart_class=sample.has_chart_class,
                claims=sample.claims,
                claim_nodes=sample.claim_nodes,
            )
        return self._claims.charge(pod)

    def _priority_class(self, job: Job) -> _PriorityClass:
        """Return the class that a Job's template names, or else the cluster's default."""
        classes = self._classes.items
        # Of several default classes, Kubernetes uses the lowest.
        defaults = (candidate for candidate in classes.values() if candidate.is_default)
        default = min(defaults, default=_PriorityClass())
        return classes.get(job.priority_class, default)


def _is_same_template(old: Pod, new: Pod) -> bool:
    """Compare the templates of two versions of a Job, apart from the group that the controller sets."""
    return (old.uid, old.resources, old.gated) == (new.uid, new.resources, new.gated)


def _counts_as_present(pod: Pod, job: Job) -> bool:
    """Return whether a pod makes an expected pod unnecessary."""
    if pod.gated:
        # Only such a pod is requested itself. Kubernetes deletes the pods of a suspended Job.
        return pod.awaits_grant and not job.is_suspended
    if pod.has_succeeded:
        return False  # `count_wanted` already allows for it.
    # Kubernetes replaces a terminating pod at once, unless the Job awaits its termination.
    return job.awaits_termination or not pod.is_deleting
