"""Add up a pod's requests, in thousandths by Kubernetes resource.

During a resize in place, the spec has the *desired* requests, and the status has the *actual* ones.
"""

from collections import Counter
from typing import TYPE_CHECKING

from raftalloc.integrations.kubernetes.model.quantities import parse_resource_list

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.integrations.kubernetes.apiserver.api import Object


def effective_requests(spec: Object, status: Object) -> Counter[str]:
    """Return the requests as `PodRequests` in kube-scheduler computes them."""
    reasons = {each["type"]: each.get("reason") for each in status.get("conditions", ())}
    is_infeasible = reasons.get("PodResizePending") == "Infeasible"

    def choose(desired: Counter[str], actual: Counter[str] | None) -> Counter[str]:
        if actual is None:
            return desired
        return actual if is_infeasible else desired | actual

    return _add_up(spec, status, choose)


def actual_requests(spec: Object, status: Object) -> Counter[str] | None:
    """Return the requests that the kubelet has applied, or None if it has reported none yet."""
    if not (_actual_by_container(status) or "resources" in status):
        return None
    return _add_up(spec, status, lambda _desired, actual: actual or Counter())


def _add_up(
    spec: Object,
    status: Object,
    choose: Callable[[Counter[str], Counter[str] | None], Counter[str]],
) -> Counter[str]:
    """Return the total, with `choose(desired, actual)` for each part that can be resized."""
    actual = _actual_by_container(status)
    # Sidecars run until the pod ends. Other init containers run one at a time, beside earlier sidecars.
    # For each resource, `|` takes the larger amount and `+` the sum.
    running: Counter[str] = Counter()
    init_peak: Counter[str] = Counter()
    for container in spec.get("initContainers", ()):
        if container.get("restartPolicy") == "Always":
            running += choose(_requests(container), actual.get(container["name"]))
        else:
            init_peak |= running + _requests(container)
    for container in spec["containers"]:
        running += choose(_requests(container), actual.get(container["name"]))
    total = running | init_peak
    if desired := _requests(spec):  # Pod-level requests take precedence.
        chosen = choose(desired, Counter({**desired, **_requests(status)}))
        for name in desired:
            total[name] = chosen[name]
    return total + parse_resource_list(spec.get("overhead"))


def _actual_by_container(status: Object) -> dict[str, Counter[str]]:
    statuses = (*status.get("containerStatuses", ()), *status.get("initContainerStatuses", ()))
    return {each["name"]: _requests(each) for each in statuses if "resources" in each}


def _requests(holder: Object) -> Counter[str]:
    return parse_resource_list(holder.get("resources", {}).get("requests"))
