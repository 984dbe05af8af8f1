"""Access control operations that take more than one request message."""

from typing import TYPE_CHECKING

from raftalloc.api.v1 import access_pb2
from raftalloc.client.model.access import IssuedToken, generate_token

if TYPE_CHECKING:
    from raftalloc.client.client import Client


async def issue_token(
    client: Client, principal: str, ttl_ms: int, description: str = ""
) -> IssuedToken:
    """Generate a bearer token and register it."""
    secret = generate_token()
    request = access_pb2.IssueTokenRequest(
        principal=principal, token=secret, ttl_ms=ttl_ms, description=description
    )
    token = (await client.access.issue_token(request)).token
    return IssuedToken(token.id, principal, token.expires_ms, secret)
