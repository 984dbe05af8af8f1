"""Permissions, built-in roles, and the commands and events of access control."""

from collections.abc import Container
from dataclasses import dataclass
from typing import Final

AUTHENTICATED: Final = "authenticated"
ANY_ROLE: Final = "any-role"
"""Requirements that a method can declare, but a role cannot list."""

VIEW: Final = "view"
ALLOCATE: Final = "allocate"
RESERVE: Final = "reserve"
CALL: Final = "call"
NON_PREEMPTIBLE: Final = "non-preemptible"
TERMINATE: Final = "terminate"
REGISTER_NODES: Final = "register-nodes"
MANAGE_NODES: Final = "manage-nodes"
MANAGE_POOLS: Final = "manage-pools"
MANAGE_QUOTAS: Final = "manage-quotas"
MANAGE_QUEUE: Final = "manage-queue"
MANAGE_CLUSTER: Final = "manage-cluster"
BACKUP: Final = "backup"
AUDIT: Final = "audit"
MANAGE_ACCESS: Final = "manage-access"
"""Permissions. options.proto documents them."""

_AGENT: Final = (VIEW, ALLOCATE, RESERVE)
FLEET_PERMISSIONS: Final = (REGISTER_NODES, MANAGE_NODES, MANAGE_POOLS)
_OVERRIDES: Final = (NON_PREEMPTIBLE, TERMINATE)
CLUSTER_PERMISSIONS: Final = (MANAGE_QUEUE, MANAGE_CLUSTER, BACKUP, AUDIT, MANAGE_ACCESS)
"""Permissions that only a cluster-wide binding grants."""
PERMISSIONS: Final = (
    *_AGENT,
    *_OVERRIDES,
    *FLEET_PERMISSIONS,
    MANAGE_QUOTAS,
    *CLUSTER_PERMISSIONS,
    CALL,
)

ADMIN: Final = "admin"
OPERATOR: Final = "operator"
CALLER: Final = "caller"
"""The only built-in role that a custom one can replace, because older releases allowed the name."""
LEGACY: Final = "legacy"
"""The rights that every certificate had before roles existed."""
NO_ROLE: Final = "none"
BUILT_IN_ROLES: Final[dict[str, tuple[str, ...]]] = {
    ADMIN: PERMISSIONS,
    OPERATOR: (*_AGENT, *_OVERRIDES, *FLEET_PERMISSIONS, MANAGE_QUEUE),
    "quota-admin": (VIEW, MANAGE_QUOTAS),
    "agent": _AGENT,
    "node": (REGISTER_NODES,),
    "auditor": (VIEW, AUDIT),
    "viewer": (VIEW,),
    LEGACY: (*_AGENT, *FLEET_PERMISSIONS, MANAGE_QUOTAS, MANAGE_QUEUE, MANAGE_CLUSTER, BACKUP),
    CALLER: (CALL,),
}

LOCAL: Final = "local"
"""The first administrator, and the principal of callers without TLS."""
PRINCIPALS_MAX: Final = 65_536
BINDINGS_PER_PRINCIPAL_MAX: Final = 64
ROLES_MAX: Final = 256
TOKENS_MAX: Final = 16_384
REVOCATIONS_MAX: Final = 65_536

PROTECTED_DAYS_MAX: Final = 7
"""How long a reservation shields the work of a caller who lacks `NON_PREEMPTIBLE`."""
COVERED_DAYS_MAX: Final = 31
PROTECTION_PERIOD_DAYS: Final = 42
"""Together, such a caller's reservations cover at most `COVERED_DAYS_MAX` of any period this long."""


def implies(permissions: Container[str], permission: str) -> bool:
    """Return whether a role with `permissions` has `permission`. `ALLOCATE` implies `CALL`."""
    return permission in permissions or (permission == CALL and ALLOCATE in permissions)


def describe_scope(quota: str, pool: str) -> str:
    """Name a binding's scope in a message: `quota team in pool gpu`, or `the cluster`."""
    parts = (quota and f"quota {quota}", pool and f"pool {pool}")
    return " in ".join(filter(None, parts)) or "the cluster"


@dataclass(frozen=True, slots=True)
class Bind:
    """Give a principal a role, or change the priority ceiling of that binding."""

    principal: str
    role: str
    quota: str
    pool: str
    max_priority: int


@dataclass(frozen=True, slots=True)
class Unbind:
    """Remove a principal's bindings, and with its last one, its tokens and pending requests.

    An empty role, quota or pool matches any value, unless `exact` is set.
    """

    principal: str
    role: str = ""
    quota: str = ""
    pool: str = ""
    exact: bool = False
    keep_tokens: bool = False


@dataclass(frozen=True, slots=True)
class SetRole:
    """Create or replace a custom role."""

    name: str
    permissions: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class DeleteRole:
    """Delete an unused custom role."""

    name: str


@dataclass(frozen=True, slots=True)
class SetDefaultRole:
    """Set the role of certificate principals that have never had a binding, or `NO_ROLE`."""

    role: str


@dataclass(frozen=True, slots=True)
class IssueToken:
    """Accept the bearer token with this digest as `principal` for `ttl_ms`."""

    digest: str
    principal: str
    ttl_ms: int
    description: str = ""


@dataclass(frozen=True, slots=True)
class RevokeToken:
    """Stop accepting a bearer token."""

    token_id: int


@dataclass(frozen=True, slots=True)
class RevokeCertificate:
    """Stop accepting the certificate with this serial number, in lowercase hexadecimal."""

    serial: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class SetPrincipalLimits:
    """Replace a principal's limits. `PrincipalLimitsSet` documents the fields."""

    principal: str
    sessions: int = 0
    keys: int = 0
    pending: int = 0
    watchers: int = 0
    calls_per_second: int = 0


@dataclass(frozen=True, slots=True)
class ClaimNodes:
    """Make a principal the owner of those of these nodes that have none."""

    principal: str
    node_ids: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RoleBound:
    """A principal was given a role.

    Attributes:
        principal: The principal that holds the role.
        role: Role name.
        quota: The quota subtree that the binding is confined to, or empty.
        pool: The pool that the binding is confined to, or empty.
        max_priority: The highest priority that the principal may request under it.
        strict: Whether it was made under rules version 3 or later. It makes no difference since version 12.
    """

    principal: str
    role: str
    quota: str
    pool: str
    max_priority: int
    strict: bool = False

    @property
    def is_cluster_admin(self) -> bool:
        return self.role == ADMIN and not (self.quota or self.pool)


@dataclass(frozen=True, slots=True)
class RoleUnbound:
    """A binding was removed.

    Attributes:
        principal: The principal that held the role.
        role: Role name.
        quota: The binding's quota subtree, or empty.
        pool: The binding's pool, or empty.
    """

    principal: str
    role: str
    quota: str
    pool: str


@dataclass(frozen=True, slots=True)
class RoleDefined:
    """A custom role was created or replaced.

    Attributes:
        name: Role name.
        permissions: The permissions that it grants.
    """

    name: str
    permissions: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RoleDeleted:
    """A custom role was deleted.

    Attributes:
        name: Role name.
    """

    name: str


@dataclass(frozen=True, slots=True)
class DefaultRoleSet:
    """The role of certificate principals that have never had a binding was changed.

    Attributes:
        role: Role name, or `none`.
    """

    role: str


@dataclass(frozen=True, slots=True)
class TokenIssued:
    """A bearer token was issued.

    Attributes:
        token_id: The ID by which it can be revoked.
        digest: One-way hash of the token, which is itself never stored. Empty in the API.
        principal: The principal that it authenticates.
        expires_ms: Expiry time.
        description: Free text.
    """

    token_id: int
    digest: str
    principal: str
    expires_ms: int
    description: str


@dataclass(frozen=True, slots=True)
class TokenRevoked:
    """A bearer token was revoked.

    Attributes:
        token_id: Token ID.
        principal: The principal that it authenticated.
    """

    token_id: int
    principal: str


@dataclass(frozen=True, slots=True)
class CertificateRevoked:
    """A certificate was revoked.

    Attributes:
        serial: Serial number in lowercase hexadecimal.
        reason: Free text.
    """

    serial: str
    reason: str


@dataclass(frozen=True, slots=True)
class PrincipalLimitsSet:
    """A principal's limits were replaced. 0 means no limit.

    Attributes:
        principal: The limited principal.
        sessions: Open idempotency sessions.
        keys: Idempotency keys used in the last day.
        pending: Pending requests.
        watchers: Open event streams on each replica.
        calls_per_second: Calls served by each replica.
    """

    principal: str
    sessions: int = 0
    keys: int = 0
    pending: int = 0
    watchers: int = 0
    calls_per_second: int = 0


@dataclass(frozen=True, slots=True)
class NodeClaimed:
    """A node or provider got an owner, the only node principal that may report it.

    Attributes:
        node_id: The node or provider.
        principal: The owner.
    """

    node_id: str
    principal: str


AccessCommand = (
    Bind
    | Unbind
    | SetRole
    | DeleteRole
    | SetDefaultRole
    | IssueToken
    | RevokeToken
    | RevokeCertificate
    | SetPrincipalLimits
    | ClaimNodes
)
AccessEvent = (
    RoleBound
    | RoleUnbound
    | RoleDefined
    | RoleDeleted
    | DefaultRoleSet
    | TokenIssued
    | TokenRevoked
    | CertificateRevoked
    | PrincipalLimitsSet
    | NodeClaimed
)
