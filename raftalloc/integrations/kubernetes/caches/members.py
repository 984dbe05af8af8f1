"""An index of the pods by raftalloc agent ID. A group member has two: its own and its group's."""

from typing import TYPE_CHECKING

from raftalloc.integrations.kubernetes.apiserver.api import PODS
from raftalloc.integrations.kubernetes.model import naming

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.apiserver.api import Object
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.pods import Pod


class Members:
    """Follows the pod cache, and calls `changed` with each agent whose pods or allocations change."""

    def __init__(self, view: View, changed: Callable[[str], None]) -> None:
        self._view = view
        self._changed = changed
        self._by_agent: dict[str, dict[str, Pod]] = {}
        self._outdated: set[str] = set()
        """The UIDs of the pods that this controller wrote, until the watch reports the write."""
        self._departed: set[str] = set()
        """The agents whose pod is gone, until their allocations are released."""
        self._used: dict[str, dict[int, bool]] = {}
        """For each group, the allocations that its pods have named, and whether that pod succeeded."""
        view.pods.subscribe(self._on_pod)
        view.allocations.subscribe(self._on_allocation)

    def _on_allocation(self, allocation: Allocation) -> None:
        if preemptor := self._view.allocations.get(allocation.preemptor_id):
            self._changed(preemptor.agent_id)
        agent = allocation.agent_id
        if not self._view.allocations.of(agent):
            self._departed.discard(agent)
        self._changed(agent)

    def _on_pod(self, _key: str, old: Pod | None, new: Pod | None) -> None:
        if old:
            if new is None or new.version != old.version:  # Not just another charge.
                self._outdated.discard(old.uid)
            for agent in filter(None, (old.agent, old.group)):
                del self._by_agent[agent][old.uid]
                if not self._by_agent[agent]:
                    del self._by_agent[agent]
                self._changed(agent)
            if new is None and self._view.allocations.of(old.agent):
                self._departed.add(old.agent)
        if new:
            self._departed.discard(new.agent)
            if new.group and new.allocation_id:
                self._used.setdefault(new.group, {})[new.allocation_id] = new.has_succeeded
            for agent in filter(None, (new.agent, new.group)):
                self._by_agent.setdefault(agent, {})[new.uid] = new
                self._changed(agent)

    def of(self, agent: str) -> Collection[Pod]:
        return self._by_agent.get(agent, {}).values()

    def active(self, agent: str) -> list[Pod]:
        """Return the pods that have not finished, oldest first."""
        # Failed pods need no filter: `project_pod` keeps them out of the cache.
        pods = (pod for pod in self.of(agent) if not pod.has_succeeded)
        return sorted(pods, key=lambda pod: (pod.created, pod.name))

    def used(self, group: str, allocations: Iterable[Allocation]) -> dict[int, bool]:
        """Return the IDs of those of a group's allocations that a pod has held, and whether it succeeded.

        `allocations` must be all of them, because the records of any others are dropped.
        """
        known = self._used.pop(group, {})
        used = {each.id: known[each.id] for each in allocations if each.id in known}
        if used:
            self._used[group] = used
        return used

    def mark_outdated(self, pod: Pod) -> None:
        """Note that a pod has changed, unless the cache has already seen that."""
        if any(cached.version == pod.version for cached in self.of(pod.agent)):
            self._outdated.add(pod.uid)

    def is_outdated(self, agent: str) -> bool:
        """Return whether a change to one of the agent's pods is known to be on its way."""
        return any(pod.uid in self._outdated for pod in self.of(agent))

    async def is_current(self, agent: str) -> bool:
        """Return whether the API server agrees on the agent's pods and their allocations."""
        if agent in self._departed:  # The watch has reported the pod's end, which is final.
            return True
        cached = _summarize(self.of(agent))
        pods = map(self._view.project_pod, await self._read(agent))
        current = _summarize(pod for pod in pods if pod and agent in (pod.agent, pod.group))
        return cached == current

    async def _read(self, agent: str) -> list[Object]:
        subject = naming.parse_agent(agent)
        api = self._view.api
        assert subject is not None, "the allocation cache admits only well-formed agent IDs"
        if not subject.is_group and len(subject.name) < naming.POD_NAME_MAX:
            body = await api.get(PODS.path(subject.namespace, subject.name))
            return [body] if body else []
        # A long name may have been cut short in the agent ID, so such a pod is found by listing.
        selectors = {"fieldSelector": "status.phase!=Succeeded"}
        if subject.is_group:
            selectors["labelSelector"] = f"{naming.GROUP_LABEL}={subject.name}"
        pages = api.list(PODS.path(subject.namespace), selectors)
        return [body async for page in pages for body in page["items"]]


def _summarize(pods: Iterable[Pod]) -> set[tuple[str, int, bool]]:
    return {(pod.uid, pod.allocation_id, pod.is_managed) for pod in pods if not pod.has_succeeded}
