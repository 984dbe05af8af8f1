"""Find out whether pods can all leave together, without evicting any.

A dry run of an eviction judges one pod at a time, so a PodDisruptionBudget that allows one disruption
passes any number of them. The pods are therefore also counted against each budget's allowance.
Suspending a Job ignores budgets, so all of its pods are counted if it cannot go on without the victims.
"""

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.apiserver.api import ApiError, Resource
from raftalloc.integrations.kubernetes.model.placement_rules import (
    PodSelector,
    parse_label_selector,
)
from raftalloc.integrations.kubernetes.model.pods import find_condition
from raftalloc.integrations.kubernetes.runtime.workqueue import for_each
from raftalloc.integrations.kubernetes.writes import pod_actions
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Mapping, Sequence

    from raftalloc.integrations.kubernetes.apiserver.api import Object
    from raftalloc.integrations.kubernetes.caches.members import Members
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.jobs import Job
    from raftalloc.integrations.kubernetes.model.pods import Pod

_BUDGETS: Final = Resource("apis/policy/v1", "poddisruptionbudgets")
_log = get_logger(__name__)


class Disruptions:
    """Checks evictions. If the API server is unreachable or busy, a check raises `ApiError`."""

    def __init__(self, view: View, members: Members) -> None:
        self._view = view
        self._members = members
        self._has_warned = False

    def started_pods(self, job: Job) -> list[Pod]:
        """Return the ungated pods that suspending a Job would end."""
        pods = (pod for pod in self._members.active(job.pod.group) if pod.owner == job.pod.uid)
        return [pod for pod in pods if not (pod.gated or pod.is_deleting)]

    def stops_job(self, job: Job, leaving: Container[str]) -> bool:
        """Return whether a Job must be suspended if it loses the pods with these UIDs."""
        if job.minimum == 1:
            return False  # Its pods do not depend on each other.
        staying = (pod for pod in self.started_pods(job) if pod.uid not in leaving)
        allocations = filter(
            None, (self._view.allocations.get(pod.allocation_id) for pod in staying)
        )
        survivors = sum(allocation.state == Allocation.STATE_LIVE for allocation in allocations)
        return not 0 < job.minimum <= survivors

    async def find_blocked(self, victims: Sequence[Pod]) -> dict[str, str]:
        """Return the reason why a victim, or the Job that would stop with it, cannot leave, by UID."""
        leaving = {pod.uid: pod for pod in victims}
        jobs = {job.pod.uid: job for job in map(self._view.jobs.owner_of, victims) if job}
        stopped = [job for job in jobs.values() if self.stops_job(job, leaving)]
        leaving |= {pod.uid: pod for job in stopped for pod in self.started_pods(job)}
        refusals = await self.find_refusals(leaving.values())
        stopped_uids = {job.pod.uid for job in stopped}
        by_owner = {leaving[uid].owner: reason for uid, reason in refusals.items()}
        return {
            pod.uid: by_owner[pod.owner]
            for pod in victims
            if pod.uid in refusals or (pod.owner in stopped_uids and pod.owner in by_owner)
        }

    async def find_refusals(self, pods: Iterable[Pod]) -> dict[str, str]:
        """Return the reason for each eviction that would be refused if all were tried, by UID."""
        bound = [pod for pod in pods if pod.node and not pod.is_deleting]
        refusals: dict[str, str] = {}

        async def try_eviction(pod: Pod) -> None:
            try:
                await pod_actions.evict(self._view.api, pod, dry_run=True)
            except ApiError as error:
                if error.is_transient:
                    raise
                refusals[pod.uid] = str(error)

        await for_each(bound, try_eviction)
        for namespace in {pod.namespace for pod in bound}:
            neighbours = [pod for pod in bound if pod.namespace == namespace]
            if len(neighbours) > 1 and (budgets := await self._list_budgets(namespace)):
                refusals = _find_excess(budgets, await self._read_ready(neighbours)) | refusals
        return refusals

    async def _list_budgets(self, namespace: str) -> list[Object]:
        try:
            pages = self._view.api.list(_BUDGETS.path(namespace), {})
            return [budget async for page in pages for budget in page["items"]]
        except ApiError as error:
            if error.status != HTTPStatus.FORBIDDEN:
                raise
            if not self._has_warned:
                _log.warning(f"victims are checked one at a time; allow list on {_BUDGETS.plural}")
            self._has_warned = True
            return []

    async def _read_ready(self, pods: Sequence[Pod]) -> dict[str, Mapping[str, str]]:
        """Return the labels of the ready pods, by UID. Only these use up a budget."""
        labels: dict[str, Mapping[str, str]] = {}

        async def read(pod: Pod) -> None:
            body = await pod_actions.read(self._view.api, pod)
            if body is None or "deletionTimestamp" in body["metadata"]:
                return
            if find_condition(body["status"], "Ready").get("status") == "True":
                labels[pod.uid] = body["metadata"].get("labels", {})

        await for_each(pods, read)
        return labels


def _find_excess(
    budgets: Iterable[Object], ready: Mapping[str, Mapping[str, str]]
) -> dict[str, str]:
    """Return a message for each of the `ready` pods beyond what its budget allows, by UID."""
    excess: dict[str, str] = {}
    for budget in budgets:
        if (selector := budget["spec"].get("selector")) is None:
            continue  # It covers no pod, whereas an empty selector covers all.
        covers = PodSelector((), parse_label_selector(selector)).matches
        covered = sorted(uid for uid, labels in ready.items() if covers("", labels))
        allowed = max(0, budget.get("status", {}).get("disruptionsAllowed", 0))
        message = (
            f"{len(covered)} pods must leave together, "
            f"but the disruption budget {budget['metadata']['name']} allows {allowed}"
        )
        excess |= dict.fromkeys(covered[allowed:], message)
    return excess
