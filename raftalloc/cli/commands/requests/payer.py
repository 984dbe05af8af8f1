"""Warn of a `--type` that has no quota, and so escapes the budget that was probably meant."""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import access_pb2
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from raftalloc.api.v1 import allocator_pb2
    from raftalloc.client.client import Client

_TIMEOUT_SECONDS: Final = 2.0


async def check_payer(
    client: Client, request: allocator_pb2.AllocateRequest, named_type: str
) -> list[str]:
    """Return the warnings for an accepted request. A failed lookup only omits them."""
    if not named_type or request.reservation or request.reservation_id:  # The reservation pays.
        return []
    question = access_pb2.CanIRequest(
        permission="allocate", quota=named_type, pool=request.terms.pool, with_budget_warnings=True
    )
    try:
        return list((await client.access.can_i(question, timeout=_TIMEOUT_SECONDS)).budget_warnings)
    except RaftallocError:
        return []
