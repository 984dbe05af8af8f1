"""The Access service: roles, bindings, tokens and revocation."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.core.access.authority import Authority, Grant
from raftalloc.core.access.targets import Target
from raftalloc.core.model.cluster import access
from raftalloc.core.state.quotas.tenancy import was_deleted
from raftalloc.errors import Forbidden
from raftalloc.server import validation
from raftalloc.server.budget_warnings import describe_missing_quota
from raftalloc.server.convert import access as convert
from raftalloc.server.convert.requests import parse_priority

if TYPE_CHECKING:
    from raftalloc.server.auth.policy import AccessPolicy
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine


class AccessServicer:
    """See protos/raftalloc/api/v1/access.proto. The writes are defined in `WRITE_RPCS`."""

    def __init__(
        self, *, engine: Engine, writer: Writer, policy: AccessPolicy, clock: ClusterClock
    ) -> None:
        self._engine = engine
        self._policy = policy
        self._clock = clock
        writer.add_handlers(self, "Access")

    async def ListAccess(self, request: pb.ListAccessRequest, call: Call) -> pb.ListAccessResponse:
        only = validation.optional_name("principal", request.principal)
        tables = self._engine.state.access
        now_ms = self._clock.now_ms()
        bindings = sorted(tables.all_bindings(), key=lambda each: each.principal)
        scopes = {each.quota for each in bindings if each.quota}
        return pb.ListAccessResponse(
            bindings=[
                convert.binding_to_proto(each) for each in bindings if only in ("", each.principal)
            ],
            roles=self._list_roles(),
            former_principals=sorted(
                name for name, held in tables.bindings.items() if not held and only in ("", name)
            ),
            deleted_quotas=sorted(name for name in scopes if was_deleted(self._engine.state, name)),
            default_role=self._policy.default_role(tables),
            tokens=[
                convert.token_to_proto(each)
                for each in tables.tokens.values()
                if each.expires_ms > now_ms and only in ("", each.principal)
            ],
            revoked_certificates=[
                pb.RevokedCertificate(serial=each.serial, reason=each.reason)
                for each in tables.revoked.values()
            ],
            limits=[
                convert.limits_to_proto(each)
                for each in tables.limits.values()
                if only in ("", each.principal)
            ],
            index=self._engine.index,
        )

    def _list_roles(self) -> list[pb.Role]:
        state = self._engine.state
        tables = state.access
        return [
            pb.Role(
                name=name, permissions=tables.permissions(name), built_in=name not in tables.roles
            )
            for name in tables.role_names(state.rules)
        ]

    async def WhoAmI(self, request: pb.WhoAmIRequest, call: Call) -> pb.WhoAmIResponse:
        if principal := validation.optional_name("principal", request.principal):
            return self._describe_token(principal, call)
        limits = self._engine.state.access.limits.get(call.principal)
        method = "token" if call.is_token else "certificate" if call.certificates else "none"
        return pb.WhoAmIResponse(
            principal=call.principal,
            authenticated_by=method,
            token_id=call.token_id,
            token_expires_ms=call.token_expires_ms,
            grants=[_grant_to_proto(call.principal, each) for each in call.authority.grants],
            limits=convert.limits_to_proto(limits) if limits else None,
            index=self._engine.index,
        )

    def _describe_token(self, principal: str, call: Call) -> pb.WhoAmIResponse:
        if not Authority(call.principal, access.MANAGE_ACCESS, call.authority.grants).grants:
            raise Forbidden(
                f"principal {call.principal} does not have the permission {access.MANAGE_ACCESS} "
                "for the whole cluster; ask an administrator"
            )
        tables = self._engine.state.access
        grants = self._policy.grants(tables, principal, is_token=True)
        limits = tables.limits.get(principal)
        return pb.WhoAmIResponse(
            principal=principal,
            authenticated_by="token",
            roles=self._list_roles(),
            grants=[_grant_to_proto(principal, each) for each in grants],
            limits=convert.limits_to_proto(limits) if limits else None,
            index=self._engine.index,
        )

    async def CanI(self, request: pb.CanIRequest, call: Call) -> pb.CanIResponse:
        permission = convert.parse_permission("permission", request.permission)
        target = Target(
            "quota" if request.quota else "pool",
            validation.optional_name("quota", request.quota),
            validation.optional_name("pool", request.pool),
            request.priority and parse_priority(request.priority),
            is_settings=permission == access.MANAGE_QUOTAS and bool(request.quota),
        )
        authority = Authority(call.principal, permission, call.authority.grants)
        try:
            grant = self._find_grant(authority, target)
        except Forbidden as denial:
            return pb.CanIResponse(reason=str(denial), index=self._engine.index)
        reason = f"role {grant.role} for {grant.describe_scope()}"
        response = pb.CanIResponse(allowed=True, reason=reason, index=self._engine.index)
        if request.with_budget_warnings and target.quota:
            visible = authority.scope_of(access.VIEW)
            warnings = describe_missing_quota(self._engine.state, target.quota, visible)
            response.budget_warnings.extend(warnings)
        return response

    def _find_grant(self, authority: Authority, target: Target) -> Grant:
        """Return a grant that allows the target, which may be partial. Raises Forbidden."""
        if not authority.grants:
            raise Forbidden(f"no role of {authority.principal} grants {authority.permission}")
        denials = []
        # Nodes and pools belong to no quota, so a binding for one does not cover them.
        is_about_fleet = authority.permission in access.FLEET_PERMISSIONS
        for grant in authority.grants:
            quota = target.quota or ("" if is_about_fleet else grant.quota)
            filled = target._replace(quota=quota, pool=target.pool or grant.pool)
            try:
                single = Authority(authority.principal, authority.permission, [grant])
                single.check_target(self._engine.state, filled)
            except Forbidden as denial:
                denials.append(denial)
            else:
                return grant
        raise denials[0]


def _grant_to_proto(principal: str, grant: Grant) -> pb.Grant:
    binding = access.RoleBound(principal, grant.role, grant.quota, grant.pool, grant.max_priority)
    usable = [each for each in grant.permissions if grant.includes(each)]
    return pb.Grant(
        binding=convert.binding_to_proto(binding), permissions=usable, source=grant.source
    )
