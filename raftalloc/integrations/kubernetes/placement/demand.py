"""Turn gated pods into an allocation request.

The pods of a group become one gang. Pods of equal shape form a *role* of it, so a group of one
launcher and eight workers has two roles.
"""

from collections import Counter
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1.allocator_pb2 import AllocateRequest
from raftalloc.api.v1.types_pb2 import Allocation, Constraint, Priority, Terms
from raftalloc.core.model.scheduling.placement_spec import ROLES_MAX
from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.devices import GPU_DRIVERS
from raftalloc.integrations.kubernetes.model.node_filter import translate_tolerations
from raftalloc.integrations.kubernetes.model.pods import priority_class, with_priority

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Sequence

    from raftalloc.integrations.kubernetes.model.node_filter import NodeSelector, Taint, Toleration
    from raftalloc.integrations.kubernetes.model.pods import Gated, Pod

WAIT_MS: Final = 365 * 86_400_000
"""A year, since a gated pod waits for as long as it exists."""


@dataclass(frozen=True, slots=True)
class Demand:
    """Gated pods that start together.

    Attributes:
        roles: The pods in member order. Those of a role ask for their largest amount of every kind,
            and each allocation is resized to its own pod afterwards.
        key: An idempotency key, or "". Without one, duplicates are prevented by making the request
            *exclusive*: rejected if its agent already has an allocation or a pending request.
        minimum: The fewest pods that may start, or 0 for all. Only a single role can have one.
        keeps_turn: Whether the pods were just granted at too small a size, and so go before their peers.
        ignores_label: Whether the PriorityClass gives the priority, even if a Job has a priority label.
    """

    roles: Sequence[Sequence[Pod]]
    key: str = ""
    minimum: int = 0
    keeps_turn: bool = False
    ignores_label: bool = False

    @property
    def pods(self) -> list[Pod]:
        return [pod for role in self.roles for pod in role]

    @property
    def essential_pods(self) -> list[Pod]:
        """The pods without which none can start."""
        return self.pods[: self.minimum or None]

    @property
    def resources(self) -> dict[str, int]:
        """The amounts of the first member."""
        return _largest(self.roles[0])

    def without_preemption(self) -> Demand:
        """Return the demand as if its pods had `preemptionPolicy: Never`."""
        roles = [
            [with_priority(pod, pod.priority, may_preempt=False) for pod in role]
            for role in self.roles
        ]
        return replace(self, roles=roles)

    def is_served_by(self, pending: Allocation, *, may_exceed: bool = False) -> bool:
        """Return whether this is a pending request that still asks for the right amounts, or `may_exceed` them.

        Only the member count and the first role's amounts are compared. `waiting_count` is the
        members that have not started. A request that was handed over has only the essential ones.
        """
        is_same_size = pending.waiting_count in (len(self.pods), len(self.essential_pods))
        asked, needed = Counter(dict(pending.resources)), Counter(self.resources)
        return is_same_size and (asked >= needed if may_exceed else asked == needed)

    def to_request(self, agent: str, cluster: str, taints: Iterable[Taint]) -> AllocateRequest:
        """Build the request. `taints` are those of all nodes."""
        specs = [requirements(pod) for pod in self.pods]
        if len(self.roles) > 1:
            taints = set(taints)  # It may be an iterator, which the first role would exhaust.
        # The request's own fields describe the first role, and `terms.roles` lists the others.
        first, *others = (_to_role(pods, cluster, taints) for pods in self.roles)
        return AllocateRequest(
            agent_id=agent,
            # The namespace is the quota to charge. The workflow ID marks this cluster's allocations.
            agent_type=self.roles[0][0].namespace,
            workflow_id=cluster,
            priority=class_priority(self.pods),
            resources=first.resources,
            constraints=first.constraints,
            count=len(specs),
            gang=len(specs) > 1,
            duration_ms=max(pod.duration_ms for pod in self.pods),
            wait_ms=WAIT_MS,
            terms=Terms(
                tolerations=first.tolerations,
                exclusive=not self.key,
                # A preempted pod uses its node until it has terminated.
                await_release=True,
                non_preempting=not all(spec.may_preempt for spec in specs),
                roles=others,
                gang_min=self.minimum,
            ),
        )


def build_demand(pods: Sequence[Pod], *, minimum: int = 0) -> Demand:
    """Give each `shape` of pod its own role.

    If that makes too many roles, split only by `node_needs`, so that pods of different sizes share a role.
    """
    roles = _split(pods, shape)
    if len(roles) > ROLES_MAX + 1:  # The first role does not count against the limit.
        roles = _split(pods, node_needs)
    return Demand(roles, minimum=minimum if len(roles) == 1 else 0)


class NodeNeeds(NamedTuple):
    """The parts of a pod's spec that select nodes."""

    selector: NodeSelector
    tolerations: tuple[Toleration, ...]
    gpu_resource: str
    gpu_variant: str


def node_needs(pod: Pod) -> NodeNeeds:
    spec = requirements(pod)
    # Order and duplicates must not make equal pods differ. `repr` only provides a fixed order.
    tolerations = tuple(sorted(set(spec.tolerations), key=repr))
    return NodeNeeds(spec.selector, tolerations, spec.gpu_resource, spec.gpu_variant)


def shape(pod: Pod) -> Hashable:
    """Return a key that is equal for pods that can use each other's allocations."""
    return tuple(sorted(pod.resources.items())), node_needs(pod)


def _split(pods: Sequence[Pod], key: Callable[[Pod], Hashable]) -> list[list[Pod]]:
    """Group pods, the most numerous first, in an order that does not depend on their age."""
    roles: dict[Hashable, list[Pod]] = {}
    for pod in pods:
        roles.setdefault(key(pod), []).append(pod)
    return sorted(roles.values(), key=lambda role: (-len(role), repr(key(role[0]))))


def _largest(pods: Sequence[Pod]) -> dict[str, int]:
    """Return the largest amount of each kind among the pods."""
    resources: Counter[str] = Counter()
    for pod in pods:
        resources |= Counter(pod.resources)  # `|` keeps the larger count.
    return dict(resources)


def _to_role(pods: Sequence[Pod], cluster: str, taints: Iterable[Taint]) -> Terms.GangRole:
    """Describe pods that select the same nodes, so that the first can stand for all."""
    spec = requirements(pods[0])
    constraints = [_equals(naming.CLUSTER_ATTRIBUTE, cluster), *spec.selector.to_constraints()]
    # A pod without GPUs has "", so `max` finds the resource name if any pod has one.
    if gpu_resource := max(requirements(pod).gpu_resource for pod in pods):
        is_claimed = gpu_resource in GPU_DRIVERS
        key = naming.driver_attribute(gpu_resource) if is_claimed else naming.GPU_ATTRIBUTE
        constraints.append(_equals(key, gpu_resource))
    return Terms.GangRole(
        count=len(pods),
        resources=_largest(pods),
        constraints=constraints,
        tolerations=translate_tolerations(spec.tolerations, taints),
    )


def class_priority(pods: Iterable[Pod]) -> Priority.ValueType:
    """Return the highest priority that the PriorityClasses of gated pods give."""
    return priority_class(max(pod.rank for pod in pods))


def requirements(pod: Pod) -> Gated:
    """Return the requirements of a pod that is known to be gated."""
    assert pod.gated is not None, "only a gated pod has requirements"
    return pod.gated


def _equals(key: str, value: str) -> Constraint:
    return Constraint(key=key, operator=Constraint.OPERATOR_IN, values=[value])
