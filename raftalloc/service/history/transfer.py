"""Copy past states from another replica, for the blocks that event repair has fetched.

Without them, the oldest blocks would have no base, and a query would replay all the others.

A `past_states_wanted` message has a `request` number, which the `past_states` message repeats. For
`index` 0, the answer has the `indexes` of the sender's snapshots. Otherwise its `part` is the encoded
`SnapshotPart` at `offset` of the state at `index`. After a failure it has neither. Replicas before
0.4.0 do not answer.
"""

import asyncio
from contextlib import suppress
from itertools import count, pairwise
from typing import TYPE_CHECKING, Any, Final

from raftalloc.errors import RaftallocError, Unavailable
from raftalloc.service.reads.past_states import LogPosition, ReaderError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.runtime.ports import Clock, EventReader, Peers
    from raftalloc.service.reads.past_states import PastStates

RESPONSE_TIMEOUT_SECONDS: Final = 30.0
SPARSE_RATIO: Final = 4
"""A peer's snapshots are copied where it has this many between two of this replica's."""


class PastStateTransfer:
    """Serves this replica's past states to its peers, and requests theirs."""

    def __init__(
        self, *, store: EventReader, past_states: PastStates, peers: Peers, clock: Clock
    ) -> None:
        self._store = store
        self._past_states = past_states
        self._peers = peers
        self._clock = clock
        self._numbers = count(1)
        self._responses: dict[tuple[str, int], asyncio.Future[Any]] = {}
        self._send_tasks: dict[str, asyncio.Task[None]] = {}
        peers.on_message("past_states_wanted", self._on_request)
        peers.on_message("past_states", self._on_response)

    async def list_snapshots(self, peer: str) -> list[int]:
        """Return the indexes of a peer's snapshots. Raises `Unavailable`."""
        return [int(index) for index in await self._request(peer, 0, 0)]

    async def read_part(self, peer: str, index: int, offset: int) -> bytes:
        """Return an encoded `SnapshotPart` of a peer's state at `index`. Raises `Unavailable`."""
        return bytes(await self._request(peer, index, offset))

    async def close(self) -> None:
        """Stop serving. Idempotent."""
        self._peers.on_message("past_states_wanted", lambda _peer, _message: None)
        if tasks := list(self._send_tasks.values()):
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    async def _request(self, peer: str, index: int, offset: int) -> Any:
        number = next(self._numbers)
        message = {
            "type": "past_states_wanted",
            "request": number,
            "index": index,
            "offset": offset,
        }
        if not self._peers.send_message(peer, message):
            raise Unavailable(f"replica {peer} is not connected")
        response = self._responses[peer, number] = asyncio.get_running_loop().create_future()
        timer = self._clock.call_later(
            RESPONSE_TIMEOUT_SECONDS, lambda: self._on_response(peer, {"request": number})
        )
        try:
            result = await response
        finally:
            timer.cancel()
            del self._responses[peer, number]
        if result is None:
            raise Unavailable(f"replica {peer} did not send its past states")
        return result

    def _on_response(self, peer: str, message: dict[str, Any]) -> None:
        response = self._responses.get((peer, message["request"]))
        if response is not None and not response.done():
            response.set_result(message.get("part", message.get("indexes")))

    def _on_request(self, peer: str, message: dict[str, Any]) -> None:
        """Serve one request at a time per peer, dropping any that overlap."""
        if peer not in self._send_tasks:
            answer = self._respond(peer, message["request"], message["index"], message["offset"])
            self._send_tasks[peer] = asyncio.create_task(answer)

    async def _respond(self, peer: str, number: int, index: int, offset: int) -> None:
        response: dict[str, object] = {"type": "past_states", "request": number}
        try:
            with suppress(ReaderError, RaftallocError, OSError):
                if index:
                    at = LogPosition(index)
                    response["part"] = await self._past_states.query(at, "snapshot_part", offset)
                else:
                    response["indexes"] = await self._store.snapshots()
            self._peers.send_message(peer, response)
        finally:
            del self._send_tasks[peer]


def choose_missing(own: Sequence[int], offered: Sequence[int]) -> list[int]:
    """Return the offered indexes that extend or fill in the own ones, oldest first.

    `own` includes 0 if replay can start from the empty state.
    """
    if not own:
        return []
    missing = [index for index in offered if index < min(own)]
    for older, newer in pairwise(sorted(own)):
        between = [index for index in offered if older < index < newer]
        if len(between) >= SPARSE_RATIO:
            missing += between
    return sorted(missing)
