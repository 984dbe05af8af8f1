"""ResourceClaims, their templates, and the references of pods to them."""

from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.core.model.quantities import AMOUNT_MAX, DEVICE_UNITS
from raftalloc.integrations.kubernetes.model.selectors import Equalities, read_equalities

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.apiserver.api import Object

_COUNT_MAX: Final = AMOUNT_MAX // DEVICE_UNITS
"""Kubernetes accepts any 64-bit count, which would overflow in thousandths."""


class ClaimReference(NamedTuple):
    """An entry of a pod's `resourceClaims`, as cache keys.

    Attributes:
        claim: The claim, or "" until Kubernetes has created it from the template.
        template: The template, or "" for a named claim, which other pods may share.
    """

    claim: str
    template: str


class DeviceRequest(NamedTuple):
    """A request for devices of one class.

    Attributes:
        number: The number of devices, or None for all that a node has.
        is_selective: Whether it may refuse some devices of the class.
        equalities: All that it demands of them, or None if it has other conditions.
    """

    device_class: str
    number: int | None
    is_selective: bool
    is_admin: bool
    tolerates_taints: bool
    equalities: Equalities | None


class DeviceId(NamedTuple):
    """The name of a device throughout the cluster."""

    driver: str
    pool: str
    name: str


class Claim(NamedTuple):
    """A ResourceClaim or a template for one.

    Attributes:
        requests: The alternatives of each request.
        devices: The devices that it holds, apart from those for admin access. None until it is allocated.
        is_generated: Whether Kubernetes created it for one pod.
    """

    requests: tuple[tuple[DeviceRequest, ...], ...]
    devices: tuple[DeviceId, ...] | None = None
    is_deleting: bool = False
    is_generated: bool = False


def project_references(namespace: str, spec: Object, status: Object) -> tuple[ClaimReference, ...]:
    if not (entries := spec.get("resourceClaims")):
        return ()
    statuses = status.get("resourceClaimStatuses", ())
    generated = {each["name"]: each.get("resourceClaimName") for each in statuses}
    references = []
    for entry in entries:
        claim = entry.get("resourceClaimName") or generated.get(entry["name"], "")
        if claim is None:
            continue  # Kubernetes has decided that the pod needs no claim.
        template = entry.get("resourceClaimTemplateName", "")
        reference = ClaimReference(*(name and f"{namespace}/{name}" for name in (claim, template)))
        if template or reference not in references:
            references.append(reference)
    return tuple(references)


def project_claim_template(body: Object) -> Claim:
    return Claim(_project_requests(body["spec"].get("spec", {})))


def project_claim(body: Object) -> Claim:
    allocation = body.get("status", {}).get("allocation")
    devices = None
    if allocation is not None:
        devices = tuple(
            DeviceId(result["driver"], result["pool"], result["device"])
            for result in allocation.get("devices", {}).get("results") or ()
            if not result.get("adminAccess")
        )
    metadata = body["metadata"]
    return Claim(
        requests=_project_requests(body["spec"]),
        devices=devices,
        is_deleting="deletionTimestamp" in metadata,
        is_generated="resource.kubernetes.io/pod-claim-name" in metadata.get("annotations", {}),
    )


def _project_requests(spec: Object) -> tuple[tuple[DeviceRequest, ...], ...]:
    devices = spec.get("devices", {})
    has_constraints = bool(devices.get("constraints"))

    def project(option: Object) -> DeviceRequest:
        count = min(option.get("count", 1), _COUNT_MAX)
        has_other_conditions = has_constraints or bool(option.get("capacity"))
        return DeviceRequest(
            device_class=option.get("deviceClassName", ""),
            number=None if option.get("allocationMode") == "All" else count,
            is_selective=has_other_conditions or bool(option.get("selectors")),
            is_admin=bool(option.get("adminAccess")),
            tolerates_taints=bool(option.get("tolerations")),
            equalities=None if has_other_conditions else read_equalities(option.get("selectors")),
        )

    return tuple(
        tuple(map(project, request.get("firstAvailable") or [request.get("exactly", {})]))
        for request in devices.get("requests") or ()
    )
