"""Read the lists of allowed models that bind a token."""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.quotas_pb2 import GetBalanceRequest
from raftalloc.core.model.quotas.model_lists import matches_any
from raftalloc.errors import OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.client import Client

REREAD_SECONDS: Final = 5.0
"""How long a listing waits for the cluster before it uses the lists of the previous one."""

type _Lists = list[list[str]]


class ModelLists:
    """Reads one token's lists for each listing, and keeps the latest for an outage."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._latest: dict[tuple[tuple[str, ...], str], list[_Lists]] = {}

    async def read(self, quotas: tuple[str, ...], agent: str) -> Callable[[str], bool] | None:
        """Return a test for the models that an agent may call under one of `quotas`, or None for all."""
        known = self._latest.get((quotas, agent))
        try:
            async with asyncio.timeout(REREAD_SECONDS if known else None):
                found = [await self._read_lists(quota, agent) for quota in quotas]
        except TimeoutError, Unavailable, OutcomeUnknown:
            if known is None:
                raise
            found = known
        self._latest = {(quotas, agent): found}
        if not all(found):
            return None
        return lambda model: any(all(matches_any(model, each) for each in lists) for lists in found)

    async def _read_lists(self, quota: str, agent: str) -> _Lists:
        request = GetBalanceRequest(agent_type=quota, agent_id=agent, models_only=True)
        response = await self._client.quotas.get_balance(request)
        return [list(each.allowance.models) for each in response.quotas]
