"""Run a query that needs the rollups, and show their progress while it waits for them."""

import asyncio
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.cli.connection import TIMEOUT_SECONDS, cluster_now_ms
from raftalloc.cli.progress import ProgressBar
from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from raftalloc.cli.connection import Connection
    from raftalloc.client.client import Client


POLL_SECONDS: Final = 1.0
LOG_SECONDS: Final = 5.0


def query_rollups[Result](
    connection: Connection, query: Callable[[Client, int, ProgressBar], Awaitable[Result]]
) -> Result:
    """Call `query(client, cluster time, progress)`, which must pass on `connection.timeout`.

    An unreachable cluster is reported within the usual time limit, however long the query may take.
    """

    async def run(client: Client) -> Result:
        now_ms = await cluster_now_ms(client)
        watcher = asyncio.create_task(_show_progress(client, progress))
        try:
            return await query(client, now_ms, progress)
        finally:
            watcher.cancel()
            await asyncio.wait([watcher])

    with ProgressBar(LOG_SECONDS) as progress:
        progress.on_stop = _interrupt
        return replace(connection, timeout=min(connection.timeout, TIMEOUT_SECONDS)).call(run)


async def _show_progress(client: Client, progress: ProgressBar) -> None:
    target = 0
    while True:
        await asyncio.sleep(POLL_SECONDS)
        with suppress(RaftallocError):  # The query reports any trouble itself.
            status = await client.usage.rollup_progress()
            target = target or status.head_index
            if status.index >= target:
                return
            progress.show("updating the rollups to log index", status.index, target)


def _interrupt() -> None:
    raise KeyboardInterrupt
