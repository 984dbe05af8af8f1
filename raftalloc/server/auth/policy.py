"""Combine the replicated bindings with the `[roles]` section of the configuration."""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.core.access.authority import Grant, default_max_priority
from raftalloc.core.model.cluster import access
from raftalloc.core.state.access import INITIAL_BINDING

if TYPE_CHECKING:
    from raftalloc.config.options import Roles
    from raftalloc.core.state.access import Access

ALL_PRINCIPALS: Final = "*"


class AccessPolicy:
    """Resolves principals to their grants."""

    def __init__(self, roles: Roles) -> None:
        self._default = roles.default
        self._admins = _split(roles.admin)
        self._listed = {
            access.NON_PREEMPTIBLE: _split(roles.non_preemptible),
            access.TERMINATE: _split(roles.operator),
        }

    def default_role(self, tables: Access) -> str:
        """Return the role of certificate principals that have never had a binding."""
        return tables.default_role or self._default

    def grants(self, tables: Access, principal: str, *, is_token: bool = False) -> list[Grant]:
        """Return everything that a principal holds. A token never gets the default role."""
        found = []
        for binding in tables.bindings.get(principal, ()):
            permissions = tables.permissions(binding.role)
            # The two lists have always governed `local` as well.
            if replace(binding, strict=False) == INITIAL_BINDING:
                permissions = tuple(each for each in permissions if each not in self._listed)
            found.append(
                Grant(binding.role, permissions, binding.quota, binding.pool, binding.max_priority)
            )
        role = self.default_role(tables)
        if not (is_token or principal in tables.bindings or role == access.NO_ROLE):
            ceiling = default_max_priority(role)
            found.append(
                Grant(role, tables.permissions(role), max_priority=ceiling, source="default")
            )
        if principal in self._admins:
            found.append(Grant(access.ADMIN, access.PERMISSIONS, source="config"))
        return [self._add_listed(grant, principal) for grant in found]

    def _add_listed(self, grant: Grant, principal: str) -> Grant:
        """Add the permissions that the configuration lists, for a grant that can allocate."""
        if access.ALLOCATE not in grant.permissions:
            return grant
        held = {*grant.permissions}
        held.update(
            name for name, listed in self._listed.items() if listed & {principal, ALL_PRINCIPALS}
        )
        return replace(grant, permissions=tuple(p for p in access.PERMISSIONS if p in held))


def _split(names: str) -> set[str]:
    return {name.strip() for name in names.split(",")} - {""}
