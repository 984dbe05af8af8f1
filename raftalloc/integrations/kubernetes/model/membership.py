"""Record a group member's allocation where the pod's owner cannot edit it.

All allocations of a pod group have the same agent ID, so only the pod can say which one it holds. Its
labels and annotations can be edited, but its node affinity is immutable once the gate is gone. The
record is therefore a preferred node affinity term, which matches no node and so has no effect:

    raftalloc.io/pod-uid In [UID], raftalloc.io/group In [GROUP], raftalloc.io/allocation-id In [ID]
"""

from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.model import naming
from raftalloc.integrations.kubernetes.model.placement_rules import PREFERRED

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.apiserver.api import Object

_UID_KEY: Final = f"{naming.DOMAIN}pod-uid"
_KEYS: Final = (_UID_KEY, naming.GROUP_LABEL, naming.ALLOCATION_ANNOTATION)


def build_term(uid: str, group: str, allocation_id: int) -> Object:
    pairs = zip(_KEYS, (uid, group, str(allocation_id)), strict=True)
    expressions = [{"key": key, "operator": "In", "values": [value]} for key, value in pairs]
    return {"weight": 1, "preference": {"matchExpressions": expressions}}


def read_term(uid: str, spec: Object) -> dict[str, str]:
    """Return the group label and allocation annotation that the pod was ungated with, if recorded."""
    terms = spec.get("affinity", {}).get("nodeAffinity", {}).get(PREFERRED)
    if not terms:
        return {}
    # The record is appended last.
    expressions = terms[-1]["preference"].get("matchExpressions", ())
    record = {
        expression["key"]: "".join(expression.get("values", ())) for expression in expressions
    }
    if tuple(record) != _KEYS:
        return {}
    recorded_uid = record.pop(_UID_KEY)
    return record if recorded_uid == uid else {}  # The spec may be a copy of another pod's.
