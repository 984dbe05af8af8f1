"""Keep an idle client's list of members current.

Replicas announce the members on the call stream, which a client opens when it makes a call. Once that
stream has ended, a client without calls would miss the replacement of every replica that it knows.
While the cluster refuses its credentials, the search only watches for new TLS files.
"""

import asyncio
from itertools import count
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.jitter import jitter
from raftalloc.tracing.switch import leave_trace

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.client.rpc.routing import Router
    from raftalloc.client.rpc.transport import GrpcTransport

PAUSE_S_MIN: Final = 1.0
PAUSE_S_MAX: Final = 30.0
"""The pause grows with each round of addresses, because every client does this during an outage."""


class MemberRefresher:
    """Reopens a stream when no transport has one that announces the members."""

    def __init__(self, router: Router, transports: Mapping[str, GrpcTransport]) -> None:
        self._router = router
        self._transports = transports
        self._task: asyncio.Task[None] | None = None
        router.before_close.append(self.close)

    @property
    def _is_closed(self) -> bool:
        """A manager sets this for the clients of its other loops too, whose `close` it cannot await."""
        return self._router.outages.is_client_closed

    def start(self) -> None:
        """Look for another stream after one has ended, unless calls open one first."""
        if not self._is_closed and (self._task is None or self._task.done()):
            self._task = asyncio.create_task(self._run(), name="refresh-members")

    async def close(self) -> None:
        if self._task is not None and self._task.cancel():
            await asyncio.wait([self._task])

    async def _run(self) -> None:
        leave_trace()
        for attempt in count():
            rounds = attempt // len(self._router.candidates)
            await asyncio.sleep(min(PAUSE_S_MIN * (1 + rounds), PAUSE_S_MAX) * (1 + jitter()))
            if self._is_closed:
                return
            if any(transport.receives_members for transport in self._transports.values()):
                return
            if self._router.outages.has_recent_failure:
                continue  # The first call that succeeds opens a stream.
            candidates = self._router.candidates
            address = candidates[attempt % len(candidates)]
            self._router.transport(address)
            await self._transports[address].request_members()
