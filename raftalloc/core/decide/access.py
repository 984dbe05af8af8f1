"""Change roles, bindings, tokens and revocations. The server checks the caller's permission.

The second and third fields of an `Outcome` are the ID created or affected (0 for none) and the number
of changes. `ClaimNodes` is the exception: it reports 0 however many nodes it claims.
`Unbind` reports the number of requests that it cancelled in the second field, and of tokens that it
revoked in the fourth.

A principal whose last binding is removed stays in the table as a former principal, so that it does
not fall back to the default role, which is for unknown principals.
"""

from dataclasses import astuple
from typing import assert_never

from raftalloc.core import work
from raftalloc.core.decide.allocations import Decision
from raftalloc.core.model import rejections
from raftalloc.core.model.cluster import access
from raftalloc.core.model.cluster.access import AccessCommand, RoleBound
from raftalloc.core.model.events import CANCELLED, Withdrawn
from raftalloc.core.model.records import DONE, Outcome
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.state.root import State


def change_access(state: State, command: AccessCommand) -> Decision:
    match command:
        case access.Bind():
            return _bind(state, command)
        case access.Unbind():
            return _unbind(state, command)
        case access.SetRole():
            return _set_role(state, command)
        case access.DeleteRole():
            return _delete_role(state, command.name)
        case access.SetDefaultRole():
            return _set_default_role(state, command.role)
        case access.IssueToken():
            return _issue_token(state, command)
        case access.RevokeToken():
            return _revoke_token(state, command.token_id)
        case access.RevokeCertificate():
            return _revoke_certificate(state, command)
        case access.SetPrincipalLimits():
            return _set_limits(state, command)
        case access.ClaimNodes():
            return _claim_nodes(state, command)
        case _:
            assert_never(command)


def _bind(state: State, command: access.Bind) -> Decision:
    bindings = state.access.bindings
    if command.role not in state.access.role_names(state.rules):
        return Rejection(rejections.UNKNOWN_ROLE, "role", command.role)
    is_full = command.principal not in bindings and len(bindings) >= access.PRINCIPALS_MAX
    # With the rule `operator_headroom`, applying `RoleBound` forgets a former principal to make room.
    if is_full and not (state.rules.operator_headroom and state.access.find_forgettable()):
        return _limit_reached("principals", access.PRINCIPALS_MAX)
    target = command.role, command.quota, command.pool
    existing = bindings.get(command.principal, ())
    # A binding with the same target is replaced, so it does not count against the limit.
    other_count = sum((binding.role, binding.quota, binding.pool) != target for binding in existing)
    if other_count >= access.BINDINGS_PER_PRINCIPAL_MAX:
        return _limit_reached("bindings of one principal", access.BINDINGS_PER_PRINCIPAL_MAX)
    yield RoleBound(
        command.principal, *target, command.max_priority, strict=state.rules.strict_delegation
    )
    return Outcome(DONE, 0, 1)


def _unbind(state: State, command: access.Unbind) -> Decision:
    bindings = state.access.bindings.get(command.principal, ())
    removed = [binding for binding in bindings if _matches(command, binding)]
    if not removed:
        return Rejection(rejections.UNKNOWN_BINDING, "principal", command.principal)
    # One unrestricted administrator must remain, or access could no longer be managed.
    admins = [binding for binding in _all_bindings(state) if binding.is_cluster_admin]
    if all(binding in removed for binding in admins):
        return Rejection(rejections.LAST_ADMIN, "principal", command.principal)
    for binding in removed:
        yield access.RoleUnbound(binding.principal, binding.role, binding.quota, binding.pool)
    is_last = len(removed) == len(bindings)
    if not is_last or command.keep_tokens or not state.rules.tokens_end_with_bindings:
        return Outcome(DONE, 0, len(removed))
    work.spend(len(state.access.tokens))
    tokens = [
        token
        for token in state.access.tokens.values()
        if token.principal == command.principal and token.expires_ms > state.now_ms
    ]
    for token in tokens:
        yield access.TokenRevoked(token.token_id, token.principal)
    withdrawals = _build_withdrawals(state, command.principal)
    yield from withdrawals
    return Outcome(DONE, len(withdrawals), len(removed), len(tokens))


def _build_withdrawals(state: State, principal: str) -> list[Withdrawn]:
    """Cancel the pending requests of a removed principal, which could neither use nor release a grant."""
    if not (state.rules.waits_end_with_bindings and state.queue.principal_counts.get(principal)):
        return []
    return [
        Withdrawn(key, CANCELLED, each.remaining, each.queued.agent_id, each.queued.workflow_id)
        for key, each in work.counted(sorted(state.queue.requests.items()), 1)
        if each.queued.principal == principal
    ]


def _matches(command: access.Unbind, binding: RoleBound) -> bool:
    if command.exact:
        return (command.role, command.quota, command.pool) == (
            binding.role,
            binding.quota,
            binding.pool,
        )
    return (
        command.role in ("", binding.role)
        and command.quota in ("", binding.quota)
        and command.pool in ("", binding.pool)
    )


def _all_bindings(state: State) -> list[RoleBound]:
    work.spend(len(state.access.bindings))
    return state.access.all_bindings()


def _set_role(state: State, command: access.SetRole) -> Decision:
    roles = state.access.roles
    if command.name not in roles and len(roles) >= access.ROLES_MAX:
        return _limit_reached("roles", access.ROLES_MAX)
    if (
        command.name == access.CALLER
        and command.name not in roles
        and _is_in_use(state, access.CALLER)
    ):
        # Replacing the built-in role would widen every key that has it.
        return Rejection(rejections.ROLE_IN_USE, "role.name", command.name)
    yield access.RoleDefined(command.name, command.permissions)
    return Outcome(DONE, 0, 1)


def _delete_role(state: State, name: str) -> Decision:
    if name not in state.access.roles:
        return Rejection(rejections.UNKNOWN_ROLE, "name", name)
    if _is_in_use(state, name):
        return Rejection(rejections.ROLE_IN_USE, "name", name)
    yield access.RoleDeleted(name)
    return Outcome(DONE, 0, 1)


def _is_in_use(state: State, role: str) -> bool:
    return role == state.access.default_role or any(
        binding.role == role for binding in _all_bindings(state)
    )


def _set_default_role(state: State, role: str) -> Decision:
    if role != access.NO_ROLE and role not in state.access.role_names(state.rules):
        return Rejection(rejections.UNKNOWN_ROLE, "role", role)
    yield access.DefaultRoleSet(role)
    return Outcome(DONE, 0, 1)


def _issue_token(state: State, command: access.IssueToken) -> Decision:
    tokens = state.access.tokens
    # Tokens are stored by the digest of their secret, which itself never enters the log.
    if command.digest in tokens:
        return Rejection(rejections.KEY_REUSED, "token")
    work.spend(len(tokens))
    unexpired_count = sum(token.expires_ms > state.now_ms for token in tokens.values())
    if unexpired_count >= access.TOKENS_MAX:
        return _limit_reached("tokens", access.TOKENS_MAX)
    token_id = state.next_id
    expires_ms = state.now_ms + command.ttl_ms
    yield access.TokenIssued(
        token_id, command.digest, command.principal, expires_ms, command.description
    )
    return Outcome(DONE, token_id, 1)


def _revoke_token(state: State, token_id: int) -> Decision:
    work.spend(len(state.access.tokens))
    token = state.access.find_token(token_id)
    if token is None:
        return Rejection(rejections.UNKNOWN_TOKEN, "token_id", str(token_id))
    yield access.TokenRevoked(token_id, token.principal)
    return Outcome(DONE, token_id, 1)


def _revoke_certificate(state: State, command: access.RevokeCertificate) -> Decision:
    revoked = state.access.revoked
    if command.serial in revoked:
        return Outcome(DONE)
    # With the rule `operator_headroom`, the table has no limit, so a revocation is never rejected.
    if len(revoked) >= access.REVOCATIONS_MAX and not state.rules.operator_headroom:
        return _limit_reached("revoked certificates", access.REVOCATIONS_MAX)
    yield access.CertificateRevoked(command.serial, command.reason)
    return Outcome(DONE, 0, 1)


def _set_limits(state: State, command: access.SetPrincipalLimits) -> Decision:
    limits = state.access.limits
    if command.principal not in limits and len(limits) >= access.PRINCIPALS_MAX:
        return _limit_reached("principals", access.PRINCIPALS_MAX)
    # The event has the command's fields, in order.
    yield access.PrincipalLimitsSet(*astuple(command))
    return Outcome(DONE, 0, 1)


def _claim_nodes(state: State, command: access.ClaimNodes) -> Decision:
    """Make a principal the owner of those registered nodes that have none."""
    for node_id in work.counted(command.node_ids, 1):
        if state.fleet.row(node_id) >= 0 and not state.access.node_owner(node_id):
            yield access.NodeClaimed(node_id, command.principal)
    return Outcome(DONE)


def _limit_reached(subject: str, limit: int) -> Rejection:
    return Rejection(rejections.LIMIT_REACHED, "", subject, (("limit", limit),))
