"""Roles, bindings, bearer tokens, revoked certificates and per-principal limits.

A principal that has never had a binding gets the default role.

Two permissions are limited:

- `RESERVE` covers only a limited part of the time, unless the principal also has `NON_PREEMPTIBLE`.
  Reserved capacity cannot be preempted, so endless reservations would amount to that permission.
- `REGISTER_NODES` does not cover other principals' nodes, unless the principal also has `MANAGE_NODES`.
"""

from operator import countOf
from typing import Final

from raftalloc.core import work
from raftalloc.core.model.cluster.access import (
    ADMIN,
    BUILT_IN_ROLES,
    CALLER,
    LOCAL,
    NO_ROLE,
    CertificateRevoked,
    PrincipalLimitsSet,
    RoleBound,
    RoleDefined,
    TokenIssued,
)
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.rules import Rules
from raftalloc.core.state.reservations.protected_time import Window

INITIAL_BINDING: Final = RoleBound(LOCAL, ADMIN, "", "", CRITICAL)
"""The binding of a new cluster: `LOCAL` is an unrestricted administrator, up to the highest priority."""
_NO_LIMITS: Final = PrincipalLimitsSet("")


class Access:
    """The access control state.

    Attributes:
        version: Log index of the last change, or 0.
        bindings: By principal. A principal keeps its entry, even if empty, so that losing its last
            binding does not give it the default role. See `find_forgettable` for the exception.
        roles: The custom roles by name. The built-in ones are not stored.
        default_role: Empty until it is set; the configuration file decides until then.
        tokens: By digest. Expired tokens remain until the next one is issued.
        revoked_tokens: The principal and expiry of the latest `TOKENS_MAX` revoked tokens, by digest.
            Expired ones remain until the next token is issued.
        revoked: By certificate serial number.
        limits: By principal.
        node_owners: The principal that owns each node, for the limit on `REGISTER_NODES`.
        protected_time: The recently ended reservation windows of each principal.
            They still count toward the limit on `RESERVE`; see `core.access.protection`.
    """

    def __init__(self) -> None:
        self.version = 0
        self.bindings: dict[str, tuple[RoleBound, ...]] = {LOCAL: (INITIAL_BINDING,)}
        self.roles: dict[str, RoleDefined] = {}
        self.default_role = ""
        self.tokens: dict[str, TokenIssued] = {}
        self.revoked_tokens: dict[str, tuple[str, int]] = {}
        self.revoked: dict[str, CertificateRevoked] = {}
        self.limits: dict[str, PrincipalLimitsSet] = {}
        self.node_owners: dict[str, str] = {}
        self.protected_time: dict[str, list[Window]] = {}

    def permissions(self, role: str) -> tuple[str, ...]:
        """Return a role's permissions, or nothing if there is no such role."""
        custom = self.roles.get(role)
        return custom.permissions if custom else BUILT_IN_ROLES.get(role, ())

    def role_names(self, rules: Rules) -> list[str]:
        """Return the roles that can be bound: the built-in ones, then the custom ones."""
        has_caller = rules.caller_role and CALLER not in self.roles
        built_in = (name for name in BUILT_IN_ROLES if has_caller or name != CALLER)
        return [*built_in, *sorted(self.roles)]

    def all_bindings(self) -> list[RoleBound]:
        return [binding for bindings in self.bindings.values() for binding in bindings]

    def node_owner(self, node_id: str) -> str:
        """Return the principal that owns a node, or "" if none does or it has lost all of its bindings."""
        owner = self.node_owners.get(node_id, "")
        # An owner without any entry has the default role, and keeps its nodes.
        return "" if self.bindings.get(owner) == () else owner

    def count_unbound(self) -> int:
        """Count the principals that have lost all of their bindings."""
        work.spend(len(self.bindings) // 100)
        return countOf(self.bindings.values(), ())

    def find_forgettable(self) -> str | None:
        """Return the oldest principal without bindings whose removal would grant it nothing.

        Forgetting a principal deletes its empty entry in `bindings`. It then gets the default role, so
        the result is None unless that is `NO_ROLE`.
        """
        if self.default_role != NO_ROLE:
            return None
        # A forgotten owner would regain its nodes; see `node_owner`.
        node_owners = dict.fromkeys(self.node_owners.values())
        for principal, bindings in work.counted(self.bindings.items(), 1):
            if not bindings and principal != LOCAL and principal not in node_owners:
                return principal
        return None

    def find_token(self, token_id: int) -> TokenIssued | None:
        return next((token for token in self.tokens.values() if token.token_id == token_id), None)

    def principal_limits(self, principal: str) -> PrincipalLimitsSet:
        return self.limits.get(principal, _NO_LIMITS)
