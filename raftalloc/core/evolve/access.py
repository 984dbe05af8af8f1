"""Apply access control events."""

from typing import assert_never

from raftalloc.core.evolve import tenancy
from raftalloc.core.model.cluster import access
from raftalloc.core.model.cluster.access import AccessEvent, RoleBound, RoleUnbound
from raftalloc.core.state.root import State


def apply_access_event(state: State, event: AccessEvent) -> None:
    tables = state.access
    tables.version = state.index
    match event:
        case RoleBound() | RoleUnbound():
            kept = tuple(
                each
                for each in tables.bindings.get(event.principal, ())
                if (each.role, each.quota, each.pool) != (event.role, event.quota, event.pool)
            )
            tables.bindings[event.principal] = (
                (*kept, event) if isinstance(event, RoleBound) else kept
            )
            if len(tables.bindings) > access.PRINCIPALS_MAX:
                forgotten = tables.find_forgettable()
                assert forgotten is not None, "the table of principals is full"
                del tables.bindings[forgotten]
            tenancy.on_bindings_changed(state, event.principal)
        case access.RoleDefined():
            tables.roles[event.name] = event
            tenancy.update_pending_tenants(state)
            tenancy.recount_workflows(state)
        case access.RoleDeleted():
            del tables.roles[event.name]
        case access.DefaultRoleSet():
            tables.default_role = event.role
        case access.TokenIssued():
            valid = (each for each in tables.tokens.values() if each.expires_ms > state.now_ms)
            tables.tokens = {each.digest: each for each in (*valid, event)}
            tables.revoked_tokens = {
                digest: (principal, expires_ms)
                for digest, (principal, expires_ms) in tables.revoked_tokens.items()
                if expires_ms > state.now_ms and digest != event.digest
            }
            state.next_id = max(state.next_id, event.token_id + 1)
        case access.TokenRevoked():
            token = tables.find_token(event.token_id)
            assert token is not None, "revoked a token that does not exist"
            del tables.tokens[token.digest]
            if state.rules.remembered_tokens:
                tables.revoked_tokens[token.digest] = token.principal, token.expires_ms
                if len(tables.revoked_tokens) > access.TOKENS_MAX:
                    del tables.revoked_tokens[next(iter(tables.revoked_tokens))]
        case access.CertificateRevoked():
            tables.revoked[event.serial] = event
        case access.PrincipalLimitsSet():
            tables.limits[event.principal] = event
            if event == access.PrincipalLimitsSet(event.principal):
                del tables.limits[event.principal]
        case access.NodeClaimed():
            tables.node_owners[event.node_id] = event.principal
        case _:
            assert_never(event)
