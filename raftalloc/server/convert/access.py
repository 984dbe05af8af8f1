"""Convert the messages of the Access service."""

import re
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.core import work
from raftalloc.core.access.authority import default_max_priority
from raftalloc.core.model.cluster import access
from raftalloc.errors import InvalidRequest
from raftalloc.security.names import is_valid_name
from raftalloc.server import validation
from raftalloc.server.convert.requests import parse_priority
from raftalloc.values.settings import PRINCIPAL_LIMIT_MAX

if TYPE_CHECKING:
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State

TTL_MS_MAX: Final = 366 * 86_400_000
_SERIAL: Final = re.compile(r"(?:0x)?0*([0-9a-f]{1,64})")
"""A hexadecimal serial number. The group omits any prefix and leading zeros."""
_TOKEN: Final = re.compile(r"[!-~]+")
"""Printable ASCII without spaces, which an HTTP header can carry."""


def parse_bind(request: pb.BindRequest) -> access.Bind:
    binding = request.binding
    role = _parse_name("role", binding.role)
    return access.Bind(
        _parse_name("principal", binding.principal),
        role,
        validation.optional_name("quota", binding.quota),
        validation.optional_name("pool", binding.pool),
        parse_priority(binding.max_priority or default_max_priority(role)),
    )


def parse_unbind(request: pb.UnbindRequest) -> access.Unbind:
    return access.Unbind(
        _parse_name("principal", request.principal),
        validation.optional_name("role", request.role),
        validation.optional_name("quota", request.quota),
        validation.optional_name("pool", request.pool),
        request.exact,
        request.keep_tokens,
    )


def parse_set_role(request: pb.SetRoleRequest) -> access.SetRole:
    name = _parse_custom_role(request.role.name)
    permissions = request.role.permissions
    if not permissions:
        raise InvalidRequest("permissions", "is empty", f"use: {', '.join(access.PERMISSIONS)}")
    # Repeated names are allowed, so this bound only limits the work.
    validation.max_items("permissions", permissions, 4 * len(access.PERMISSIONS))
    chosen = {parse_permission("permissions", text) for text in permissions}
    in_standard_order = tuple(known for known in access.PERMISSIONS if known in chosen)
    return access.SetRole(name, in_standard_order)


def parse_permission(field: str, name: str) -> str:
    return validation.one_of(field, name.replace("_", "-"), access.PERMISSIONS)


def parse_delete_role(request: pb.DeleteRoleRequest) -> access.DeleteRole:
    return access.DeleteRole(_parse_custom_role(request.name))


def parse_set_default_role(request: pb.SetDefaultRoleRequest) -> access.SetDefaultRole:
    return access.SetDefaultRole(_parse_name("role", request.role))


def parse_issue_token(request: pb.IssueTokenRequest) -> access.IssueToken:
    if not _TOKEN.fullmatch(request.token):
        remedy = "use random printable ASCII characters, without spaces"
        raise InvalidRequest("token", "is empty or cannot be sent in a header", remedy)
    if not 0 < request.ttl_ms <= TTL_MS_MAX:
        raise InvalidRequest("ttl_ms", "is out of range", "use a lifetime of at most 366 days")
    return access.IssueToken(
        validation.hash_token("token", request.token),
        _parse_name("principal", request.principal),
        request.ttl_ms,
        validation.optional_name("description", request.description),
    )


def parse_revoke_token(request: pb.RevokeTokenRequest) -> access.RevokeToken:
    return access.RevokeToken(validation.required_id("token_id", request.token_id))


def parse_revoke_certificate(request: pb.RevokeCertificateRequest) -> access.RevokeCertificate:
    text = validation.required_name("serial", request.serial)
    # Accept the forms that OpenSSL prints: `serial=0AB1` and `0a:b1`.
    digits = text.strip().lower().removeprefix("serial=").replace(":", "")
    match = _SERIAL.fullmatch(digits)
    if match is None:
        problem = f"{validation.quote(text)} is not a hexadecimal serial number"
        raise InvalidRequest("serial", problem, "copy it from `raftalloc certs show`")
    return access.RevokeCertificate(match[1], validation.optional_name("reason", request.reason))


def parse_set_limits(request: pb.SetPrincipalLimitsRequest) -> access.SetPrincipalLimits:
    principal = _parse_name("principal", request.limits.principal)
    limits = [
        validation.int_in_range(name, getattr(request.limits, name), 0, PRINCIPAL_LIMIT_MAX)
        for name in ("sessions", "keys", "pending", "watchers", "calls_per_second")
    ]
    return access.SetPrincipalLimits(principal, *limits)


def change_response(_request: object, outcome: Outcome, _state: State) -> pb.AccessChangeResponse:
    return pb.AccessChangeResponse(index=outcome.index, changed_count=outcome.count)


def unbind_response(_request: object, outcome: Outcome, _state: State) -> pb.AccessChangeResponse:
    return pb.AccessChangeResponse(
        index=outcome.index,
        changed_count=outcome.count,
        revoked_token_count=outcome.token,
        cancelled_request_count=outcome.subject,
    )


def issue_token_response(
    request: pb.IssueTokenRequest, outcome: Outcome, state: State
) -> pb.IssueTokenResponse:
    token = state.access.tokens.get(validation.token_digest(request.token))
    return pb.IssueTokenResponse(
        token=token_to_proto(token) if token else None, index=outcome.index
    )


def token_to_proto(token: access.TokenIssued) -> pb.Token:
    work.spend(5)
    return pb.Token(
        id=token.token_id,
        principal=token.principal,
        expires_ms=token.expires_ms,
        description=token.description,
    )


def binding_to_proto(binding: access.RoleBound) -> pb.Binding:
    work.spend(10)
    return pb.Binding(**asdict(replace(binding, strict=True)))


def limits_to_proto(limits: access.PrincipalLimitsSet) -> pb.PrincipalLimits:
    work.spend(10)
    return pb.PrincipalLimits(**asdict(limits))


def _parse_name(field: str, name: str) -> str:
    if not is_valid_name(validation.required_name(field, name)):
        remedy = "use up to 64 letters, digits, '.', '_' and '-', starting with a letter or digit"
        raise InvalidRequest(field, f"{validation.quote(name)} is not a valid name", remedy)
    return name


def _parse_custom_role(name: str) -> str:
    lowercase = _parse_name("name", name).lower()
    if lowercase != access.CALLER and lowercase in (*access.BUILT_IN_ROLES, access.NO_ROLE):
        raise InvalidRequest("name", f"{name} is built in", "choose another name")
    return name
