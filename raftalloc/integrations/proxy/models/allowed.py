"""Read the lists of allowed models that bind a token."""

import asyncio
import contextlib
import math
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.quotas_pb2 import GetBalanceRequest
from raftalloc.core.model.quotas.model_lists import matches_any
from raftalloc.errors import OutcomeUnknown, RaftallocError, Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftalloc.client.client import Client

REREAD_SECONDS: Final = 1.0
"""How long a listing waits for the cluster before it uses the lists that it knows."""
PREFETCH_SECONDS: Final = 60.0
"""How often the lists of a token in use are read, so that its first listing can be in an outage."""
PAYERS_MAX: Final = 256

type _Lists = list[list[str]]
type _Payer = tuple[str, str]
"""A quota, or else the agent whose ID selects one."""


class ModelLists:
    """Reads one token's lists for each listing, and keeps the latest for an outage."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._latest: dict[_Payer, _Lists] = {}
        self._prefetch: asyncio.Task[None] | None = None
        self._prefetched_at = -math.inf

    async def read(
        self, quotas: Sequence[str], agent: str, *, is_outage: bool
    ) -> Callable[[str], bool] | None:
        """Return a test for the models that an agent may call under one of `quotas`, or None for all."""
        payers = _list_payers(quotas, agent)
        found = [self._latest[each] for each in payers if each in self._latest]
        is_known = len(found) == len(payers)
        if not (is_known and is_outage):
            try:
                async with asyncio.timeout(REREAD_SECONDS if is_known else None):
                    found = [await self._read_lists(each) for each in payers]
            except TimeoutError, Unavailable, OutcomeUnknown:
                if not is_known:
                    raise
        if not all(found):
            return None
        return lambda model: any(all(matches_any(model, each) for each in lists) for lists in found)

    def prefetch(self, quotas: Sequence[str], agent: str) -> None:
        """Read the lists in the background, unless that was done recently."""
        now = asyncio.get_running_loop().time()
        is_idle = self._prefetch is None or self._prefetch.done()
        if is_idle and now - self._prefetched_at > PREFETCH_SECONDS:
            self._prefetched_at = now
            self._prefetch = asyncio.create_task(self._read_all(_list_payers(quotas, agent)))

    async def close(self) -> None:
        if self._prefetch is not None and self._prefetch.cancel():
            await asyncio.wait([self._prefetch])

    async def _read_all(self, payers: Sequence[_Payer]) -> None:
        for payer in payers[:PAYERS_MAX]:
            with contextlib.suppress(RaftallocError):  # A listing reports its own failure.
                await self._read_lists(payer)

    async def _read_lists(self, payer: _Payer) -> _Lists:
        request = GetBalanceRequest(agent_type=payer[0], agent_id=payer[1], models_only=True)
        response = await self._client.quotas.get_balance(request)
        self._latest.pop(payer, None)
        self._latest[payer] = lists = [list(each.allowance.models) for each in response.quotas]
        if len(self._latest) > PAYERS_MAX:
            del self._latest[next(iter(self._latest))]
        return lists


def _list_payers(quotas: Sequence[str], agent: str) -> list[_Payer]:
    return [(each, "") for each in quotas] or [("", agent)]
