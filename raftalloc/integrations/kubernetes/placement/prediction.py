"""Predict whether kube-scheduler would find a node for pods, and which pods it would preempt.

The prediction repeats kube-scheduler's arithmetic, and approximates its choice of victims:
remove all pods of lower priority, then put back as many as still fit, the highest priority first.

For example, a node has 4 cores and runs 1-core pods of priorities 1, 2 and 3. A 2-core pod of
priority 9 leaves 2 cores, so the pods of priorities 3 and 2 stay, and that of priority 1 is the victim.

Amounts come in two forms:

    unrounded, as kube-scheduler counts   `Pod.requests`    `Node.offers`
    rounded, as raftalloc counts          `Pod.resources`   `Node.allocatable`

The result only decides whether to hand a pod over (see `handover`). It changes nothing.
"""

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.core.model.quantities import DEVICE_UNITS, DEVICES_PER_NODE_MAX, GPU
from raftalloc.integrations.kubernetes.model.pods import parse_time, priority_class, subpriority
from raftalloc.integrations.kubernetes.placement.demand import requirements
from raftalloc.integrations.kubernetes.runtime.workqueue import unix_time

if TYPE_CHECKING:
    from collections.abc import Container, Iterable, Iterator, Sequence

    from raftalloc.api.v1.types_pb2 import Allocation
    from raftalloc.integrations.kubernetes.caches.restrictions import Restrictions
    from raftalloc.integrations.kubernetes.caches.view import View
    from raftalloc.integrations.kubernetes.model.nodes import Node
    from raftalloc.integrations.kubernetes.model.pods import Pod


class Option(NamedTuple):
    """A node that fits a pod once `victims` have left.

    Attributes:
        is_hidden: Whether raftalloc could not grant the same. A victim may be unmanaged or
            shielded (see `find_shield`), the node cordoned, or its registered capacity too small.
    """

    node: str
    victims: list[Pod]
    is_hidden: bool

    @property
    def cost(self) -> tuple[int, ...]:
        """Rank approximately as kube-scheduler does, then prefer an option that raftalloc has too.

        Lower is better: no victims, then the lowest top priority among them, then the fewest.
        """
        top_priority = max((victim.priority for victim in self.victims), default=0)
        return bool(self.victims), top_priority, len(self.victims), self.is_hidden


class Prediction:
    """A trial placement on the current nodes.

    `expected` has the unbound pods that will use a node, each with that node. `restrictions` rules out
    the nodes that raftalloc's policy forbids. The allocations with IDs in `stuck` cannot be preempted.
    """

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
        self._now = unix_time()
        self._arriving: dict[str, list[Pod]] = {}
        """The pods that are not bound yet but take up a node, by its name."""
        self._leaving: set[str] = set()
        """The UIDs of the victims chosen so far."""
        for pod, node in expected:
            self._arriving.setdefault(node, []).append(pod)

    def place(self, pods: Sequence[Pod]) -> list[Option]:
        """Return the best option for each pod in turn, or [] if one has none.

        Each choice is recorded, so that later pods and later calls see its node as taken.
        """
        chosen: list[Option] = []
        options: dict[str, Option] = {}
        for previous, pod in zip((None, *pods), pods, strict=False):
            if previous and shape(previous) == shape(pod):
                # An equal pod has the same options, except on the node that was just chosen.
                last_node = chosen[-1].node
                del options[last_node]
                nodes_to_try = [self._view.nodes.items[last_node]]
            else:
                options = {}
                nodes_to_try = list(self._view.nodes.items.values())
            for option in self.options(pod, nodes_to_try):
                options[option.node] = option
                if len(pods) == 1 and not (option.victims or option.is_hidden):
                    break  # No option can be better.
            if not options:
                return []
            best = min(options.values(), key=lambda option: option.cost)
            chosen.append(best)
            self._arriving.setdefault(best.node, []).append(pod)
            self._leaving.update(victim.uid for victim in best.victims)
        return chosen

    def options(self, pod: Pod, nodes: Iterable[Node]) -> Iterator[Option]:
        """Yield an option for each of these nodes that the pod may use and can be made to fit."""
        spec = requirements(pod)
        amounts = pod.node_resources
        restrictions = self._restrictions
        for node in nodes:
            is_permitted = restrictions is None or restrictions.permits(node.name, amounts)
            if is_permitted and node.accepts(spec) and (option := self._try(pod, node)):
                yield option

    def _try(self, pod: Pod, node: Node) -> Option | None:
        """Return the option on one node, or None if no choice of victims makes the pod fit."""
        others = [
            other for other in self._view.occupancy.on(node.name) if other.uid not in self._leaving
        ]
        others += self._arriving.get(node.name, ())
        # Start from an empty node that has only this pod.
        free = {name: node.offers.get(name, 0) - amount for name, amount in pod.requests.items()}
        if min(free.values()) < 0 or _lacks_claimed_gpus(node, pod, others):
            return None
        victims = []
        # Put back the pods that must stay first. Among equals, managed pods come last, so that the
        # victims are ones that raftalloc could choose too.
        others.sort(
            key=lambda other: (self._may_preempt(pod, other), -other.priority, other.is_managed)
        )
        for other in others:
            left = {name: amount - other.requests.get(name, 0) for name, amount in free.items()}
            if min(left.values()) >= 0:
                free = left
            elif self._may_preempt(pod, other):
                victims.append(other)
            else:
                return None
        # raftalloc can preempt only pods that have an allocation, and sees only rounded capacity.
        if victims:
            is_hidden = any(
                not victim.is_managed or find_shield(self._view, pod, victim) for victim in victims
            )
        else:
            is_hidden = _exceeds_registration(node, pod, others)
        return Option(node.name, victims, is_hidden or bool(node.cordon_reason))

    def _may_preempt(self, pod: Pod, other: Pod) -> bool:
        is_lower = other.priority < pod.priority and requirements(pod).may_preempt
        is_stuck = other.allocation_id in self._stuck or other.is_abandoned(self._now)
        if is_stuck or not is_lower:
            return False
        # Work that a label has put ahead of the waiting pod must not start only to be evicted for it.
        shield = find_shield(self._view, pod, other)
        return not (shield and shield.granted_ms // 1000 > parse_time(pod.created))


def find_shield(view: View, preemptor: Pod, victim: Pod) -> Allocation | None:
    """Return a victim's allocation if a priority label has put it beyond a preemptor's reach in raftalloc."""
    allocation = view.allocations.get(victim.allocation_id)
    if allocation is None or not view.jobs.is_labelled(victim):
        return None
    rank = priority_class(preemptor.rank), subpriority(preemptor.rank)
    return allocation if (allocation.priority, subpriority(victim.rank)) >= rank else None


def _lacks_claimed_gpus(node: Node, pod: Pod, others: Sequence[Pod]) -> bool:
    """Return whether other pods hold GPUs that a pod needs from a slice. kube-scheduler preempts for none."""
    if node.advertised is None:
        return False
    return any(
        amount + sum(other.requests.get(name, 0) for other in others) > node.offers.get(name, 0)
        for name, amount in pod.requests.items()
        if name in pod.charge.requests or not node.advertised.offers.get(name)
    )


def _exceeds_registration(node: Node, pod: Pod, others: Sequence[Pod]) -> bool:
    """Return whether rounding or the limit on GPUs leaves raftalloc too little for the pod."""
    capacity = Counter(node.allocatable)
    capacity[GPU] = min(capacity[GPU], DEVICES_PER_NODE_MAX * DEVICE_UNITS)
    return any(
        amount + sum(other.resources.get(kind, 0) for other in others) > capacity[kind]
        for kind, amount in pod.node_resources.items()
    )


def shape(pod: Pod) -> tuple[object, ...]:
    """Return a key that gated pods share if they have the same options and quota."""
    spec = requirements(pod)
    amounts = *pod.requests.items(), *pod.resources.items(), pod.charge.is_uncertain
    return pod.namespace, pod.priority, amounts, spec.selector, spec.tolerations, spec.may_preempt
