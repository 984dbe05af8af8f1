"""Predict what a new pod counts against a ResourceQuota, with the defaults of LimitRanges.

Everything else that admission does is learned from a real pod (see `workloads.sampling`). This cannot
be, because a pod that a ResourceQuota refuses is never created.
"""

from collections import Counter
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.integrations.kubernetes.model.node_filter import Requirement
from raftalloc.integrations.kubernetes.model.pod_requests import effective_requests
from raftalloc.integrations.kubernetes.model.quantities import parse_resource_list

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Object

CONTAINER_LISTS: Final = ("containers", "initContainers")
_ONE: Final = 1000
"""One object, in thousandths."""


class ContainerDefaults(NamedTuple):
    """The amounts that a LimitRange gives a container that states none."""

    requests: Mapping[str, str]
    limits: Mapping[str, str]


class ResourceQuota(NamedTuple):
    """A ResourceQuota's status, in thousandths by key. It covers the pods that meet all `scopes`."""

    name: str
    hard: Mapping[str, int]
    used: Mapping[str, int]
    scopes: tuple[Requirement, ...]


class QuotaUsage(NamedTuple):
    """One pod's amounts in thousandths by ResourceQuota key, and its value for each scope that it is in."""

    amounts: Counter[str]
    scopes: Mapping[str, str]

    def counts_against(self, quota: ResourceQuota) -> bool:
        return all(scope.matches(self.scopes) for scope in quota.scopes)


def project_limit_range(body: Object) -> ContainerDefaults:
    requests: dict[str, str] = {}
    limits: dict[str, str] = {}
    for item in body.get("spec", {}).get("limits") or ():
        if item.get("type") == "Container":
            requests |= item.get("defaultRequest", {})
            limits |= item.get("default", {})
    return ContainerDefaults(requests, limits)


def project_resource_quota(body: Object) -> ResourceQuota:
    spec = body.get("spec", {})
    status = body.get("status", {})
    scopes = [Requirement(name, "Exists", ()) for name in spec.get("scopes", ())]
    for expression in spec.get("scopeSelector", {}).get("matchExpressions", ()):
        values = tuple(expression.get("values", ()))
        scopes.append(Requirement(expression["scopeName"], expression["operator"], values))
    return ResourceQuota(
        name=body["metadata"]["name"],
        hard=parse_resource_list(status.get("hard")),
        used=parse_resource_list(status.get("used")),
        scopes=tuple(scopes),
    )


def add_defaults(spec: Object, limit_ranges: Iterable[ContainerDefaults] = ()) -> Object:
    """Return a template's spec with the default requests and limits of its containers."""
    spec = dict(spec)
    defaults = ContainerDefaults({}, {})
    for each in limit_ranges:  # The first that sets a resource wins.
        defaults = ContainerDefaults(
            {**each.requests, **defaults.requests}, {**each.limits, **defaults.limits}
        )
    for key in CONTAINER_LISTS:
        spec[key] = [_default_container(container, defaults) for container in spec.get(key, ())]
    return spec


def _default_container(container: Object, defaults: ContainerDefaults) -> Object:
    resources = container.get("resources", {})
    own_limits = resources.get("limits", {})
    # A container's own limit stands in for its request before any LimitRange applies.
    requests = {**defaults.requests, **own_limits, **resources.get("requests", {})}
    limits = {**defaults.limits, **own_limits}
    return {**container, "resources": {"requests": requests, "limits": limits}}


def measure_quota_usage(spec: Object) -> QuotaUsage:
    """Return what one pod with this defaulted spec counts against a ResourceQuota."""
    requests = effective_requests(spec, {})
    limits = _effective_limits(spec)
    amounts = Counter({"pods": _ONE, "count/pods": _ONE})
    for name, amount in requests.items():
        amounts[name] = amount
        amounts[f"requests.{name}"] = amount
    for name, amount in limits.items():
        amounts[f"limits.{name}"] = amount
    is_best_effort = not any(requests[name] or limits[name] for name in ("cpu", "memory"))
    scopes = {
        "BestEffort" if is_best_effort else "NotBestEffort": "",
        "Terminating" if "activeDeadlineSeconds" in spec else "NotTerminating": "",
    }
    if priority_class := spec.get("priorityClassName"):
        scopes["PriorityClass"] = priority_class
    return QuotaUsage(amounts, scopes)


def _effective_limits(spec: Object) -> Counter[str]:
    """Return a pod's limits, which add up as its requests do."""

    def as_requests(holder: Object) -> Object:
        return {**holder, "resources": {"requests": holder.get("resources", {}).get("limits")}}

    containers = {key: list(map(as_requests, spec[key])) for key in CONTAINER_LISTS}
    return effective_requests({**as_requests(spec), **containers, "overhead": None}, {})
