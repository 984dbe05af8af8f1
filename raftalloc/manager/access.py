"""The access control methods of `ResourceManager`."""

from raftalloc.api.v1 import access_pb2, types_pb2
from raftalloc.client.handles import access
from raftalloc.client.model.access import IssuedToken
from raftalloc.client.model.names import check_name
from raftalloc.client.model.requests import Priority, parse_priority
from raftalloc.manager.base import ManagerBase
from raftalloc.values.numbers import check_integer
from raftalloc.values.times import Duration, to_duration_ms


class AccessMixin(ManagerBase):
    """`ResourceManager` documents the errors of these methods. See docs/guides/secure.md."""

    async def bind_role(
        self,
        principal: str,
        role: str,
        *,
        quota: str = "",
        pool: str = "",
        max_priority: Priority | str | None = None,
    ) -> None:
        """Give a principal a role. It loses the default role for good.

        Args:
            principal: The name in a client certificate, or the principal of a token.
            role: A built-in or custom role.
            quota: Confine the binding to this quota and its descendants.
            pool: Confine the binding to this pool.
            max_priority: Priority ceiling. Defaults to CRITICAL for `admin` and `operator`, and
                to HIGH otherwise.

        Raises:
            Rejected: `UNKNOWN_ROLE`.
        """
        names = _check_names(principal=principal, role=role, quota=quota, pool=pool)
        binding = access_pb2.Binding(
            max_priority=_optional_priority(max_priority), strict=False, **names
        )
        await self._client.access.bind(access_pb2.BindRequest(binding=binding))

    async def unbind_role(
        self,
        principal: str,
        role: str = "",
        *,
        quota: str = "",
        pool: str = "",
        keep_tokens: bool = False,
    ) -> int:
        """Remove the principal's bindings that match the given arguments, and return their number.

        Removing the last binding also revokes the principal's tokens and cancels its pending requests,
        unless you pass `keep_tokens`. Its allocations and reservations stay.

        Raises:
            Rejected: `UNKNOWN_BINDING` or `LAST_ADMIN`.
        """
        names = _check_names(principal=principal, role=role, quota=quota, pool=pool)
        request = access_pb2.UnbindRequest(
            idempotency=None, exact=False, keep_tokens=keep_tokens, **names
        )
        return (await self._client.access.unbind(request)).changed_count

    async def issue_token(
        self, principal: str, *, ttl: Duration = "24h", description: str = ""
    ) -> IssuedToken:
        """Issue a bearer token that has the principal's bindings, for at most 366 days."""
        _check_names(principal=principal, description=description)
        ttl_ms = to_duration_ms(ttl, field="ttl")
        return await access.issue_token(self._client, principal, ttl_ms, description)

    async def revoke_token(self, token_id: int) -> None:
        """Revoke a bearer token at once.

        Raises:
            Rejected: `UNKNOWN_TOKEN`.
        """
        await self._client.access.revoke_token(
            access_pb2.RevokeTokenRequest(token_id=check_integer(token_id, field="token_id"))
        )

    async def revoke_certificate(self, serial: str, *, reason: str = "") -> None:
        """Revoke the certificate with this hexadecimal serial number, at once and for good."""
        _check_names(serial=serial, reason=reason)
        request = access_pb2.RevokeCertificateRequest(serial=serial, reason=reason)
        await self._client.access.revoke_certificate(request)

    async def who_am_i(self) -> access_pb2.WhoAmIResponse:
        """Return this manager's principal, token ID, roles and permissions."""
        return await self._client.access.who_am_i()

    async def can_i(
        self,
        permission: str,
        *,
        quota: str = "",
        pool: str = "",
        priority: Priority | str | None = None,
    ) -> bool:
        """Return whether this manager has a permission, such as `allocate`, for the given target."""
        names = _check_names(permission=permission, quota=quota, pool=pool)
        request = access_pb2.CanIRequest(
            priority=_optional_priority(priority), with_budget_warnings=False, **names
        )
        return (await self._client.access.can_i(request)).allowed


def _check_names(**names: str) -> dict[str, str]:
    return {field: check_name(name, field=field, optional=True) for field, name in names.items()}


def _optional_priority(value: Priority | str | None) -> types_pb2.Priority.ValueType:
    return types_pb2.PRIORITY_UNSPECIFIED if value is None else parse_priority(value)
