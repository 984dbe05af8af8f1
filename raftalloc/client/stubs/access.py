"""The stub of the Access service."""

from __future__ import annotations

from raftalloc.api.v1 import access_pb2 as pb
from raftalloc.client.stubs.base import Service


class AccessService(Service):
    """Roles, bindings and credentials. See `Client` for common arguments and errors."""

    path = "Access"

    async def bind(
        self, request: pb.BindRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Give a principal a role."""
        return await self._caller.write(
            self._method("Bind"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def unbind(
        self, request: pb.UnbindRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Remove a principal's matching bindings."""
        return await self._caller.write(
            self._method("Unbind"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def set_role(
        self, request: pb.SetRoleRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Create or replace a custom role."""
        return await self._caller.write(
            self._method("SetRole"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def delete_role(
        self, request: pb.DeleteRoleRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Delete an unused custom role."""
        return await self._caller.write(
            self._method("DeleteRole"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def set_default_role(
        self, request: pb.SetDefaultRoleRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Set the role of certificate principals that have never had a binding."""
        return await self._caller.write(
            self._method("SetDefaultRole"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def issue_token(
        self, request: pb.IssueTokenRequest, *, timeout: float | None = None
    ) -> pb.IssueTokenResponse:
        """Register a bearer token, such as one from `client.model.access.generate_token`."""
        return await self._caller.write(
            self._method("IssueToken"), request, pb.IssueTokenResponse, timeout=timeout
        )

    async def revoke_token(
        self, request: pb.RevokeTokenRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Revoke a bearer token."""
        return await self._caller.write(
            self._method("RevokeToken"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def revoke_certificate(
        self, request: pb.RevokeCertificateRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Revoke a certificate by its serial number."""
        return await self._caller.write(
            self._method("RevokeCertificate"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def set_principal_limits(
        self, request: pb.SetPrincipalLimitsRequest, *, timeout: float | None = None
    ) -> pb.AccessChangeResponse:
        """Replace a principal's limits."""
        return await self._caller.write(
            self._method("SetPrincipalLimits"), request, pb.AccessChangeResponse, timeout=timeout
        )

    async def list_access(
        self,
        request: pb.ListAccessRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> pb.ListAccessResponse:
        """List roles, bindings, tokens, revoked certificates and limits."""
        return await self._caller.read(
            self._method("ListAccess"),
            request or pb.ListAccessRequest(),
            pb.ListAccessResponse,
            timeout=timeout,
            stale=stale,
        )

    async def who_am_i(
        self,
        request: pb.WhoAmIRequest | None = None,
        *,
        timeout: float | None = None,
        stale: bool = False,
    ) -> pb.WhoAmIResponse:
        """Return the caller's identity and permissions."""
        return await self._caller.read(
            self._method("WhoAmI"),
            request or pb.WhoAmIRequest(),
            pb.WhoAmIResponse,
            timeout=timeout,
            stale=stale,
        )

    async def can_i(
        self, request: pb.CanIRequest, *, timeout: float | None = None, stale: bool = False
    ) -> pb.CanIResponse:
        """Check one of the caller's permissions."""
        return await self._caller.read(
            self._method("CanI"), request, pb.CanIResponse, timeout=timeout, stale=stale
        )
