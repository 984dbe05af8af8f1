"""Make one call for each member of a gang or array, in few log entries."""

import asyncio
from typing import TYPE_CHECKING

from raftalloc.client.batching.columns import ROWS_MAX
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence


async def call_each[Member](
    members: Sequence[Member], call: Callable[[Member], Awaitable[None]]
) -> None:
    """Make the calls concurrently, so that they are batched. Each batch has the client's whole timeout.

    A rejection concerns one member, so the first is raised only after all calls. Any other error is
    raised after its batch.
    """
    if len(members) == 1:  # The usual case needs no task.
        await call(members[0])
        return
    rejection: Rejected | None = None
    for start in range(0, len(members), ROWS_MAX):
        calls = map(call, members[start : start + ROWS_MAX])
        for error in await asyncio.gather(*calls, return_exceptions=True):
            if isinstance(error, Rejected):
                rejection = rejection or error
            elif error is not None:
                raise error
    if rejection is not None:
        raise rejection
