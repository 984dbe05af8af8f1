"""One-line descriptions of access control events."""

from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.cluster.access import describe_scope
from raftalloc.core.model.commands import PRIORITY_NAMES

if TYPE_CHECKING:
    from collections.abc import Mapping

_TEMPLATES: Final = {
    "RoleBound": "{principal} has the role {role} for {scope}, up to {ceiling}",
    "RoleUnbound": "{principal} no longer has the role {role} for {scope}",
    "RoleDefined": "{name}: {granted}",
    "NodeClaimed": "belongs to {principal}",
    "DefaultRoleSet": "{role}",
    "TokenIssued": "token {token_id} of {principal}",
    "TokenRevoked": "token {token_id} of {principal}",
    "CertificateRevoked": "serial {serial}",
    "PrincipalLimitsSet": "{principal}: {limits}",
}


def describe_event(event_type: str, detail: Mapping[str, Any]) -> str:
    """Describe an access control event. Return an empty string for any other type."""
    if event_type not in _TEMPLATES:
        return ""
    limits = (f"{name}={value}" for name, value in detail.items() if value and name != "principal")
    return _TEMPLATES[event_type].format(
        **detail,
        scope=describe_scope(detail.get("quota", ""), detail.get("pool", "")),
        ceiling=PRIORITY_NAMES.get(detail.get("max_priority", 0)),
        granted=", ".join(detail.get("permissions", ())),
        limits=" ".join(limits) or "no limits",
    )
