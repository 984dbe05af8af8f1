"""The stub of the Access service."""

from __future__ import annotations

from raftalloc.api.v1 import access_pb2
from raftalloc.client.stubs.base import Service


class AccessService(Service):
    """Roles, bindings and credentials. See `Client` for common arguments and errors."""

    path = "Access"

    async def bind(
        self, request: access_pb2.BindRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Give a principal a role."""
        return await self._caller.write(
            self._method("Bind"), request, access_pb2.AccessChangeResponse, timeout=timeout
        )

    async def unbind(
        self, request: access_pb2.UnbindRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Remove a principal's matching bindings."""
        return await self._caller.write(
            self._method("Unbind"), request, access_pb2.AccessChangeResponse, timeout=timeout
        )

    async def set_role(
        self, request: access_pb2.SetRoleRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Create or replace a custom role."""
        return await self._caller.write(
            self._method("SetRole"), request, access_pb2.AccessChangeResponse, timeout=timeout
        )

    async def delete_role(
        self, request: access_pb2.DeleteRoleRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Delete an unused custom role."""
        return await self._caller.write(
            self._method("DeleteRole"), request, access_pb2.AccessChangeResponse, timeout=timeout
        )

    async def set_default_role(
        self, request: access_pb2.SetDefaultRoleRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Set the role of certificate principals that have never had a binding."""
        return await self._caller.write(
            self._method("SetDefaultRole"),
            request,
            access_pb2.AccessChangeResponse,
            timeout=timeout,
        )

    async def issue_token(
        self, request: access_pb2.IssueTokenRequest, *, timeout: float | None = None
    ) -> access_pb2.IssueTokenResponse:
        """Register a bearer token, such as one from `generate_token`."""
        return await self._caller.write(
            self._method("IssueToken"), request, access_pb2.IssueTokenResponse, timeout=timeout
        )

    async def revoke_token(
        self, request: access_pb2.RevokeTokenRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Revoke a bearer token."""
        return await self._caller.write(
            self._method("RevokeToken"), request, access_pb2.AccessChangeResponse, timeout=timeout
        )

    async def revoke_certificate(
        self, request: access_pb2.RevokeCertificateRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Revoke a certificate by its serial number."""
        return await self._caller.write(
            self._method("RevokeCertificate"),
            request,
            access_pb2.AccessChangeResponse,
            timeout=timeout,
        )

    async def set_principal_limits(
        self, request: access_pb2.SetPrincipalLimitsRequest, *, timeout: float | None = None
    ) -> access_pb2.AccessChangeResponse:
        """Replace a principal's limits."""
        return await self._caller.write(
            self._method("SetPrincipalLimits"),
            request,
            access_pb2.AccessChangeResponse,
            timeout=timeout,
        )

    async def list_access(
        self,
        request: access_pb2.ListAccessRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> access_pb2.ListAccessResponse:
        """List roles, bindings, tokens, revoked certificates and limits."""
        return await self._caller.read(
            self._method("ListAccess"),
            request or access_pb2.ListAccessRequest(),
            access_pb2.ListAccessResponse,
            timeout=timeout,
            stale=stale,
        )

    async def who_am_i(
        self,
        request: access_pb2.WhoAmIRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> access_pb2.WhoAmIResponse:
        """Return the caller's identity and permissions."""
        return await self._caller.read(
            self._method("WhoAmI"),
            request or access_pb2.WhoAmIRequest(),
            access_pb2.WhoAmIResponse,
            timeout=timeout,
            stale=stale,
        )

    async def can_i(
        self, request: access_pb2.CanIRequest, *, timeout: float | None = None, stale: bool = False
    ) -> access_pb2.CanIResponse:
        """Check one of the caller's permissions."""
        return await self._caller.read(
            self._method("CanI"), request, access_pb2.CanIResponse, timeout=timeout, stale=stale
        )
