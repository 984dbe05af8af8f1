"""A pod's placement rules that only kube-scheduler evaluates."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.integrations.kubernetes.model.node_filter import Requirement, parse_requirement

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Object

REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
PREFERRED: Final = "preferredDuringSchedulingIgnoredDuringExecution"
DEFAULT_SCHEDULER: Final = "default-scheduler"
_SPREAD_OWNERS: Final = ("ReplicaSet", "StatefulSet", "ReplicationController")
_PORTABLE_VOLUME_FIELDS: Final = frozenset(
    ("name", "configMap", "secret", "projected", "downwardAPI", "emptyDir", "hostPath", "nfs", "image")
)  # fmt: skip
"""The fields of volumes that work on any node."""


class PodSelector(NamedTuple):
    """Matches pods by their labels. Without `namespaces`, it may match in any."""

    namespaces: tuple[str, ...]
    requirements: tuple[Requirement, ...]

    def matches(self, namespace: str, labels: Mapping[str, str]) -> bool:
        is_inside = not self.namespaces or namespace in self.namespaces
        return is_inside and all(requirement.matches(labels) for requirement in self.requirements)


def has_constraints(spec: Object) -> bool:
    """Return whether a node may refuse the pod for a reason that raftalloc does not model.

    Its `volume_claims` are not considered.
    """
    volumes = (each for each in spec.get("volumes", ()) if "persistentVolumeClaim" not in each)
    return bool(
        has_pod_rules(spec)
        or spec.get("schedulerName", DEFAULT_SCHEDULER) != DEFAULT_SCHEDULER
        or any(volume.keys() - _PORTABLE_VOLUME_FIELDS for volume in volumes)
    )


def volume_claims(spec: Object) -> tuple[str, ...]:
    sources = (volume.get("persistentVolumeClaim") for volume in spec.get("volumes", ()))
    return tuple(source["claimName"] for source in sources if source)


def has_pod_rules(spec: Object) -> bool:
    """Return whether other pods may keep the pod off a node that has room for it."""
    affinity = spec.get("affinity", {})
    spread = spec.get("topologySpreadConstraints", ())
    containers = (*spec["containers"], *spec.get("initContainers", ()))
    return (
        any(affinity.get(name, {}).get(REQUIRED) for name in ("podAffinity", "podAntiAffinity"))
        or any(rule.get("whenUnsatisfiable") == "DoNotSchedule" for rule in spread)
        or any(
            port.get("hostPort") for container in containers for port in container.get("ports", ())
        )
    )


def has_preferences(metadata: Object, spec: Object) -> bool:
    """Return whether the pod ranks nodes, or kube-scheduler spreads it because of its owner."""
    owners = metadata.get("ownerReferences", ())
    return bool(
        spec.get("topologySpreadConstraints")
        or any(rules.get(PREFERRED) for rules in spec.get("affinity", {}).values())
        or any(owner.get("controller") and owner.get("kind") in _SPREAD_OWNERS for owner in owners)
    )


def related_pods(namespace: str, spec: Object, rule: str) -> tuple[PodSelector, ...]:
    """Return selectors for the pods that this pod's required `podAffinity` or `podAntiAffinity` names.

    A `namespaceSelector` is not evaluated, and is assumed to match every namespace.
    """
    return tuple(
        PodSelector(
            () if "namespaceSelector" in term else tuple(term.get("namespaces") or [namespace]),
            parse_label_selector(term["labelSelector"]),
        )
        for term in spec.get("affinity", {}).get(rule, {}).get(REQUIRED, ())
        if "labelSelector" in term
    )


def project_service(body: Object) -> PodSelector | None:
    """Return the selector of a Service, whose pods kube-scheduler spreads."""
    requirements = parse_label_selector({"matchLabels": body["spec"].get("selector", {})})
    return PodSelector((body["metadata"]["namespace"],), requirements) if requirements else None


def parse_label_selector(selector: Object) -> tuple[Requirement, ...]:
    labels = selector.get("matchLabels", {})
    expressions = selector.get("matchExpressions", ())
    return (
        *(Requirement(key, "In", (value,)) for key, value in labels.items()),
        *map(parse_requirement, expressions),
    )
