"""Check commands against the bindings that grant one permission."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from raftalloc.core import work
from raftalloc.core.access.scope import CLUSTER_WIDE, Scope
from raftalloc.core.access.targets import Target, command_targets
from raftalloc.core.model.cluster import access
from raftalloc.core.model.commands import (
    CRITICAL,
    HIGH,
    PRIORITY_NAMES,
    Allocate,
    Command,
    Prioritize,
)
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.core.state.quotas.tenancy import in_tenant, was_deleted
from raftalloc.core.state.reservations.access import find_booking
from raftalloc.core.state.root import State
from raftalloc.errors import Forbidden


@dataclass(frozen=True, slots=True)
class Grant:
    """A binding with its role's permissions. `source` is `binding`, `default` or `config`."""

    role: str
    permissions: tuple[str, ...]
    quota: str = ""
    pool: str = ""
    max_priority: int = CRITICAL
    source: str = "binding"

    @property
    def is_cluster_wide(self) -> bool:
        return not (self.quota or self.pool)

    def includes(self, permission: str) -> bool:
        """Return whether the role has a permission that this binding's scope can confer."""
        return access.implies(self.permissions, permission) and (
            self.is_cluster_wide or permission not in access.CLUSTER_PERMISSIONS
        )

    def covers(self, state: State, target: Target) -> bool:
        """Return whether the target lies in this binding's scope, whatever its priority."""
        if self.pool and target.pool not in (None, self.pool):
            return False
        if not self.quota:
            return self.is_cluster_wide or target.pool is not None or bool(target.quota)
        if not target.quota or (target.is_settings and target.quota == self.quota):
            return False
        return in_tenant(state, self.quota, target.quota) and not was_deleted(state, self.quota)

    def describe_scope(self) -> str:
        return access.describe_scope(self.quota, self.pool)


def default_max_priority(role: str) -> int:
    """Return the priority ceiling of a binding that names none."""
    return CRITICAL if role in (access.ADMIN, access.OPERATOR, access.LEGACY) else HIGH


class Authority:
    """A principal's right to use one permission.

    Attributes:
        grants: The principal's grants that include the permission.
        scope: The part of the cluster that replies may reveal.
        only_calls: Whether the principal has no other way to learn of the quotas above that scope.
    """

    def __init__(self, principal: str, permission: str, grants: Sequence[Grant]) -> None:
        """Select from all of the principal's `grants`."""
        self.principal = principal
        self.permission = permission
        self.grants = _select(grants, permission)
        self._all_grants = grants
        self.manages_all_nodes = any(
            each.is_cluster_wide for each in _select(grants, access.MANAGE_NODES)
        )
        self.only_calls = permission == access.CALL and not (
            _select(grants, access.VIEW) or _select(grants, access.ALLOCATE)
        )
        self._is_unlimited = any(
            each.is_cluster_wide and each.max_priority == CRITICAL for each in self.grants
        )
        self.scope = CLUSTER_WIDE
        if not any(each.is_cluster_wide for each in self.grants):
            self.scope = Scope(
                tuple(each.quota for each in self.grants if each.quota),
                tuple(each.pool for each in self.grants if not each.quota),
            )

    def scope_of(self, permission: str) -> Scope:
        """Return the scope in which the principal has another permission."""
        return Authority(self.principal, permission, self._all_grants).scope

    def check(self, state: State, command: Command) -> None:
        """Raise Forbidden unless the principal may submit the command."""
        if not self._is_unlimited:
            for target in work.counted(command_targets(state, command), 2):
                self.check_target(state, target)
        if isinstance(command, Allocate) and command.protected:
            (target,) = command_targets(state, command)
            if not self.also_has(state, access.NON_PREEMPTIBLE, target):
                raise Forbidden(
                    f"non_preemptible: principal {self.principal} does not have the permission "
                    f"{access.NON_PREEMPTIBLE}; omit the field, bind a role that has it, or add "
                    f"{self.principal} to [roles] non_preemptible on every replica"
                )
        if isinstance(command, Allocate) and command.terms.await_release:
            self._check_await_release(state, command)
        if isinstance(command, Allocate) and (command.reservation or command.reservation_id):
            self._check_unreserved_kinds(state, command)
        if isinstance(command, Prioritize):
            self._check_request_owner(state, command)

    def _check_await_release(self, state: State, command: Allocate) -> None:
        """Require a permission for work that outlasts every notice, and so any budget.

        A principal that manages all quotas, such as the Kubernetes controller, could lift the budget anyway.
        """
        if self.scope_of(access.MANAGE_QUOTAS).is_cluster_wide:
            return
        if not self.also_has(state, access.NON_PREEMPTIBLE, *command_targets(state, command)):
            raise Forbidden(
                f"terms.await_release: principal {self.principal} does not have the permission "
                f"{access.NON_PREEMPTIBLE}; omit the term, or bind a role that has it"
            )

    def _check_request_owner(self, state: State, command: Prioritize) -> None:
        """Only a principal that may end another's request may change its priority."""
        pending = state.queue.requests.get(command.request_id)
        if pending is not None and pending.queued.principal == self.principal:
            return
        for target in command_targets(state, command):
            if not self.also_has(state, access.TERMINATE, target):
                raise Forbidden(
                    f"request_id: principal {self.principal} has no pending request "
                    f"{command.request_id}, and changing another's needs the permission "
                    f"{access.TERMINATE}; check the ID, or ask an operator"
                )

    def _check_unreserved_kinds(self, state: State, command: Allocate) -> None:
        """A draw is never preempted, so a small standing reservation must not protect a whole node."""
        days = access.PROTECTED_DAYS_MAX
        booking = find_booking(state, command, self.principal)
        if booking is None or 0 < command.duration_ms <= days * DAY_MS:
            return
        reserved, window_ms = booking
        others = [kind for kind, _ in command.demand if kind not in dict(reserved)]
        kind = next((each for each in others if state.kinds.scope(each) == NODE), "")
        # A reservation of whole nodes lists no amounts.
        if not (kind and reserved) or 0 < window_ms <= days * DAY_MS:
            return
        if self.is_denied(state, access.NON_PREEMPTIBLE, *command_targets(state, command)):
            raise Forbidden(
                f"resources.{kind}: is not reserved, and a draw cannot be preempted; set a duration "
                f"of at most {days} days, or bind a role with the permission {access.NON_PREEMPTIBLE}"
            )

    def also_has(self, state: State, permission: str, target: Target) -> bool:
        """Return whether the principal has another permission for a target."""
        return any(each.covers(state, target) for each in _select(self._all_grants, permission))

    def is_denied(self, state: State, permission: str, target: Target) -> bool:
        """Return whether a binding allows a target, but the principal lacks `permission` for it."""
        is_covered = any(each.covers(state, target) for each in self.grants)
        return is_covered and not self.also_has(state, permission, target)

    def check_target(self, state: State, target: Target) -> None:
        """Raise Forbidden unless one binding allows the target. The error names only own scopes."""
        ceilings = [each.max_priority for each in self.grants if each.covers(state, target)]
        if not ceilings and was_deleted(state, target.quota) and target.quota in self.scope.quotas:
            raise Forbidden(
                f"{target.field}: quota {target.quota}, to which principal {self.principal} is bound, "
                "was deleted; have it created again, or ask an administrator for another binding"
            )
        if not ceilings:
            scopes = ", ".join(dict.fromkeys(each.describe_scope() for each in self.grants))
            limit = "only below" if target.is_settings else "only for"
            raise Forbidden(
                f"{target.field or 'request'}: principal {self.principal} has the permission "
                f"{self.permission} {limit} {scopes}; {_suggest_remedy(self.grants, target)}"
            )
        if target.priority > max(ceilings):
            raise Forbidden(
                f"priority: principal {self.principal} may request at most "
                f"{PRIORITY_NAMES[max(ceilings)]}; lower the priority, or have an administrator "
                "raise the ceiling with `raftalloc auth bind --max-priority`"
            )


def _select(grants: Sequence[Grant], permission: str) -> tuple[Grant, ...]:
    if permission in (access.AUTHENTICATED, access.ANY_ROLE):
        return tuple(grants)
    return tuple(each for each in grants if each.includes(permission))


def _suggest_remedy(grants: Sequence[Grant], target: Target) -> str:
    is_request = target.field.endswith("agent_type") and not target.is_settings
    if not grants or not (is_request or target.field == "parent"):
        return "ask an administrator for a wider binding"
    first = grants[0]
    steps = [f"set {target.field} to {first.quota} or a quota below it"] if first.quota else []
    return " and ".join(steps + ([f"name the pool {first.pool}"] if first.pool else []))


UNRESTRICTED: Final = Authority(
    access.LOCAL, access.ANY_ROLE, (Grant(access.ADMIN, access.PERMISSIONS),)
)
"""For commands that the server itself decides to submit."""
