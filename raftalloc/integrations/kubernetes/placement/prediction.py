"""Predicts whether kube-scheduler would find room for pods, by its arithmetic on requests."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.core.model.quantities import DEVICE_UNITS, DEVICES_PER_NODE_MAX, GPU
from raftalloc.integrations.kubernetes.scheduling.demand import requirements

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence

    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod
    from raftalloc.integrations.kubernetes.placement.restrictions import Restrictions
    from raftalloc.integrations.kubernetes.scheduling.view import View


class Option(NamedTuple):
    """A node that fits a pod without `victims`. `is_hidden` if raftalloc cannot see that room."""

    node: str
    victims: list[Pod]
    is_hidden: bool

    @property
    def cost(self) -> tuple[int, ...]:
        """Rank as kube-scheduler does, and then prefer an option that raftalloc has too."""
        highest = max((each.priority for each in self.victims), default=0)
        return bool(self.victims), highest, len(self.victims), self.is_hidden


class Prediction:
    """The bound pods, and those that are expected on a node. `stuck` allocations are no victims."""

    def __init__(
        self,
        view: View,
        expected: Iterable[tuple[Pod, str]],
        restrictions: Restrictions | None = None,
        stuck: Container[int] = (),
    ) -> None:
        self._view = view
        self._restrictions = restrictions
        self._stuck = stuck
        self._arriving: dict[str, list[Pod]] = {}
        self._leaving: set[str] = set()
        for pod, node in expected:
            self._arriving.setdefault(node, []).append(pod)

    def place(self, pods: Sequence[Pod]) -> list[Option]:
        """Return the best option for each pod in turn, or [] if one has none."""
        chosen: list[Option] = []
        options: dict[str, Option] = {}
        for previous, pod in zip((None, *pods), pods, strict=False):
            if previous and shape(previous) == shape(pod):
                changed = [self._view.nodes.items[options.pop(chosen[-1].node).node]]
            else:
                options = {}
                changed = list(self._view.nodes.items.values())
            for option in self.options(pod, changed):
                options[option.node] = option
                if len(pods) == 1 and not (option.victims or option.is_hidden):
                    break
            if not options:
                return []
            chosen.append(best := min(options.values(), key=lambda each: each.cost))
            self._arriving.setdefault(best.node, []).append(pod)
            self._leaving.update(each.uid for each in best.victims)
        return chosen

    def options(self, pod: Pod, nodes: Iterable[Node]) -> Iterator[Option]:
        spec = requirements(pod)
        amounts = pod.node_resources
        restrictions = self._restrictions
        for node in nodes:
            is_permitted = restrictions is None or restrictions.permits(node.name, amounts)
            if is_permitted and node.accepts(spec) and (option := self._try(pod, node)):
                yield option

    def _try(self, pod: Pod, node: Node) -> Option | None:
        """Remove all lower priorities, then spare as many as possible, the highest first."""
        others = [
            each for each in self._view.occupancy.on(node.name) if each.uid not in self._leaving
        ]
        others += self._arriving.get(node.name, ())
        free = {name: node.offers.get(name, 0) - amount for name, amount in pod.requests.items()}
        if min(free.values()) < 0:
            return None
        victims = []
        for other in sorted(
            others, key=lambda p: (self._may_preempt(pod, p), -p.priority, p.is_managed)
        ):
            left = {name: amount - other.requests.get(name, 0) for name, amount in free.items()}
            if min(left.values()) >= 0:
                free = left
            elif self._may_preempt(pod, other):
                victims.append(other)
            else:
                return None
        if victims:
            is_hidden = not all(each.is_managed for each in victims)
        else:
            is_hidden = _exceeds_registration(node, pod, others)
        return Option(node.name, victims, is_hidden or bool(node.cordon_reason))

    def _may_preempt(self, pod: Pod, other: Pod) -> bool:
        is_lower = other.priority < pod.priority and requirements(pod).may_preempt
        return is_lower and other.allocation_id not in self._stuck


def _exceeds_registration(node: Node, pod: Pod, others: Sequence[Pod]) -> bool:
    """Return whether rounding or the limit on GPUs leaves raftalloc too little for the pod."""
    capacity = Counter(node.allocatable)
    capacity[GPU] = min(capacity[GPU], DEVICES_PER_NODE_MAX * DEVICE_UNITS)
    return any(
        amount + sum(each.resources.get(kind, 0) for each in others) > capacity[kind]
        for kind, amount in pod.node_resources.items()
    )


def shape(pod: Pod) -> tuple[object, ...]:
    """Return a key that gated pods share if they have the same options and quota."""
    spec = requirements(pod)
    amounts = *pod.requests.items(), *pod.resources.items()
    return pod.namespace, pod.priority, amounts, spec.selector, spec.tolerations, spec.may_preempt
