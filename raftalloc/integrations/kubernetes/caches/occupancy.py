"""Indexes of the pods that are on a node or on their way to one."""

import re
from collections import Counter
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.model.placement_rules import DEFAULT_SCHEDULER

if TYPE_CHECKING:
    from collections.abc import Collection

    from raftalloc.integrations.kubernetes.apiserver.cache import Cache
    from raftalloc.integrations.kubernetes.model.placement_rules import PodSelector
    from raftalloc.integrations.kubernetes.model.pods import Pod

_NO_USABLE_NODE: Final = re.compile(r"0/(\d+) nodes are available: \1 Preemption is not helpful")
"""kube-scheduler's report that no node would take a pod even if other pods left."""
_OCCUPIED_NODE: Final = re.compile(
    "Insufficient|Too many|free ports|anti-affinity|spread|volume count"
)
"""Its reasons that other pods cause. It makes no such report on a pod that may not preempt."""


class Occupancy:
    """Follows the pods that are neither gated nor finished.

    Only success needs a test here. `project_pod` drops a failed pod, so it looks like a deleted one.

    Attributes:
        priorities: The number of bound pods by priority value.
        unmanaged_priorities: The same for those without an allocation.
        pods_by_allocation: The number of pods whose annotation names each allocation ID.
        nominated: The number of pods for which kube-scheduler is preempting, by node.
    """

    def __init__(self, pods: Cache[Pod]) -> None:
        self._by_node: dict[str, dict[str, Pod]] = {}
        self._repelled: Counter[PodSelector] = Counter()
        """The selectors of the pods' required anti-affinity."""
        self._schedulers = {DEFAULT_SCHEDULER}
        """The names of the schedulers that are known to exist."""
        self.priorities: Counter[int] = Counter()
        self.unmanaged_priorities: Counter[int] = Counter()
        self.pods_by_allocation: Counter[int] = Counter()
        self.nominated: Counter[str] = Counter()
        pods.subscribe(self._on_pod)

    def on(self, node: str) -> Collection[Pod]:
        return self._by_node.get(node, {}).values()

    def unbound(self) -> Collection[Pod]:
        return self.on("")

    def lacks_scheduler(self, pod: Pod) -> bool:
        """Return whether a pod names a scheduler that has neither bound nor refused any pod."""
        return pod.scheduler not in self._schedulers

    def is_stranded(self, pod: Pod) -> bool:
        """Return whether an ungated pod waits for something other than free capacity."""
        if pod.awaits_free_gpus:
            return False
        if "preemptionPolicy=Never" in pod.unschedulable:
            return not _OCCUPIED_NODE.search(pod.unschedulable)
        return self.lacks_scheduler(pod) or bool(_NO_USABLE_NODE.search(pod.unschedulable))

    def is_constrained(self, pod: Pod) -> bool:
        """Return whether a gated pod is subject to rules that raftalloc does not model."""
        return bool(pod.gated and pod.gated.volume_claims) or self.has_rules_besides_volumes(pod)

    def has_rules_besides_volumes(self, pod: Pod) -> bool:
        if pod.gated is None:
            return False
        has_device_rules = pod.charge.is_uncertain or pod.charge.has_uncharged
        return pod.gated.has_constraints or has_device_rules or self.may_conflict(pod)

    def may_conflict(self, pod: Pod) -> bool:
        """Return whether other pods may keep a gated pod off a node that has room for it."""
        if pod.gated is None:
            return False
        return pod.gated.has_pod_rules or any(
            selector.matches(pod.namespace, pod.labels) for selector in self._repelled
        )

    def _on_pod(self, key: str, old: Pod | None, new: Pod | None) -> None:
        if old and not (old.gated or old.has_succeeded):
            del self._by_node[old.node][key]
            if not self._by_node[old.node]:
                del self._by_node[old.node]
            self._count(old, -1)
        if new and not (new.gated or new.has_succeeded):
            self._by_node.setdefault(new.node, {})[key] = new
            self._count(new, 1)
            if new.node or new.unschedulable:
                self._schedulers.add(new.scheduler)

    def _count(self, pod: Pod, change: int) -> None:
        adjust_count(self.pods_by_allocation, pod.allocation_id, change)
        for selector in pod.repels:
            adjust_count(self._repelled, selector, change)
        if pod.nominated:
            adjust_count(self.nominated, pod.nominated, change)
        if pod.node:
            adjust_count(self.priorities, pod.priority, change)
            if not pod.is_managed:
                adjust_count(self.unmanaged_priorities, pod.priority, change)


def adjust_count[T](counts: Counter[T], key: T, change: int) -> None:
    """Change a count, and drop its key at zero."""
    counts[key] += change
    if not counts[key]:
        del counts[key]
