"""Find a tenant's only quota for a caller that must name a quota in its request."""

from contextlib import suppress
from typing import TYPE_CHECKING

from raftalloc.api.v1 import access_pb2
from raftalloc.errors import Forbidden

if TYPE_CHECKING:
    from raftalloc.client.client import Client


async def find_own_quota(client: Client, default: str) -> str:
    """Return the caller's only quota if it may not allocate in `default`, and otherwise ""."""
    with suppress(Forbidden):  # The caller has no role, which its request will report.
        identity = await client.access.who_am_i()
        quotas = {each.binding.quota for each in identity.grants if "allocate" in each.permissions}
        if len(quotas) == 1 and "" not in quotas:
            question = access_pb2.CanIRequest(permission="allocate", quota=default)
            if not (await client.access.can_i(question)).allowed:
                return quotas.pop()
    return ""
