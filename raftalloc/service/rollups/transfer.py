"""Copy the rollups from another replica, because they reach further back than any event log.

A `rollups_wanted` message names a `step`. The `rollups` message with the same `request` number has its result:

- `offer`: the `position` of the sender's rollups.
- `begin`: the number of a new `export`.
- `read`: the `data` at a byte `offset` of an `export`, which is empty at the end.

The result is absent if the step failed. Replicas that predate the rollups do not answer.
"""

import asyncio
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import RaftallocError
from raftalloc.service.reads.past_states import ReaderError
from raftalloc.service.rollups.worker import Position
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.runtime.ports import Clock, Peers
    from raftalloc.service.rollups.worker import RollupWorker

RESPONSE_TIMEOUT_SECONDS: Final = 10.0
ATTEMPTS_MAX: Final = 3
_STEPS: Final = {
    "offer": ("offer", "position"),
    "begin": ("begin_export", "export"),
    "read": ("read_export", "data"),
}
"""The worker's method and the result's field for each step."""
logger = get_logger(__name__)


class RollupTransfer:
    """Serves this replica's rollups to its peers, and fetches theirs."""

    def __init__(self, *, worker: RollupWorker, peers: Peers, clock: Clock) -> None:
        self._worker = worker
        self._peers = peers
        self._clock = clock
        self._numbers = count(1)
        self._responses: dict[tuple[str, int], asyncio.Future[Any]] = {}
        self._send_tasks: dict[str, asyncio.Task[None]] = {}
        self._fetching = asyncio.Lock()
        peers.on_message("rollups_wanted", self._on_request)
        peers.on_message("rollups", self._on_response)

    async def fetch(self, is_better: Callable[[Position], bool]) -> bool:
        """Replace the rollups with the most complete copy that passes a test. Return whether any did."""
        async with self._fetching:
            peers = self._peers.peer_ids
            replies = await asyncio.gather(*(self._request(peer, "offer") for peer in peers))
            offers = {
                peer: Position(*reply) for peer, reply in zip(peers, replies, strict=True) if reply
            }
            for peer in sorted(offers, key=lambda peer: offers[peer].complete_from_ms):
                if is_better(offers[peer]) and await self._download(peer):
                    index = self._worker.position.folded_index
                    logger.info("copied the rollups of another replica", replica=peer, index=index)
                    return True
            return False

    async def close(self) -> None:
        if tasks := list(self._send_tasks.values()):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _download(self, peer: str) -> bool:
        export = await self._request(peer, "begin")
        if export is None:
            return False
        await self._worker.call("begin_import")
        offset = failures = 0
        while failures < ATTEMPTS_MAX:
            part = await self._request(peer, "read", export, offset)
            if part is None:
                failures += 1
            elif part:
                await self._worker.call("write_import", part)
                offset = offset + len(part)
                failures = 0
            else:
                await self._worker.call("finish_import")
                return True
        return False

    async def _request(self, peer: str, step: str, export: int = 0, offset: int = 0) -> Any:
        """Return a peer's result, or None if it failed or did not answer in time."""
        number = next(self._numbers)
        message = {
            "type": "rollups_wanted",
            "request": number,
            "step": step,
            "export": export,
            "offset": offset,
        }
        if not self._peers.send_message(peer, message):
            return None
        response = self._responses[peer, number] = asyncio.get_running_loop().create_future()
        timer = self._clock.call_later(
            RESPONSE_TIMEOUT_SECONDS, lambda: self._on_response(peer, {"request": number})
        )
        try:
            return (await response).get(_STEPS[step][1])
        finally:
            timer.cancel()
            del self._responses[peer, number]

    def _on_response(self, peer: str, message: dict[str, Any]) -> None:
        response = self._responses.get((peer, message["request"]))
        if response is not None and not response.done():
            response.set_result(message)

    def _on_request(self, peer: str, message: dict[str, Any]) -> None:
        """Serve one request at a time per peer, dropping any that overlap."""
        if peer not in self._send_tasks and message["step"] in _STEPS:
            self._send_tasks[peer] = asyncio.create_task(self._respond(peer, message))

    async def _respond(self, peer: str, message: dict[str, Any]) -> None:
        response = {"type": "rollups", "request": message["request"]}
        method, field = _STEPS[message["step"]]
        arguments = (message["export"], message["offset"]) if field == "data" else ()
        try:
            with suppress(ReaderError, RaftallocError, OSError):
                if (result := await self._worker.call(method, *arguments)) is not None:
                    response[field] = result
            self._peers.send_message(peer, response)
        finally:
            del self._send_tasks[peer]
