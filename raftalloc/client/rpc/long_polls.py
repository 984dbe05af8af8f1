"""Send calls that the leader answers only when something happens, and keep them on its connection."""

import asyncio
from typing import TYPE_CHECKING, Final

from raftalloc.client.rpc.jitter import jitter
from raftalloc.client.rpc.liveness import unmonitored
from raftalloc.client.rpc.pings import IDLE_PING_AFTER_S, URGENT_PING_AFTER_S
from raftalloc.client.rpc.status import PING_AFTER
from raftalloc.client.rpc.timers import loop_time
from raftalloc.errors import NotLeader, OutcomeUnknown, Overloaded, Unavailable

if TYPE_CHECKING:
    from collections.abc import Callable

    from google.protobuf.message import Message

    from raftalloc.client.rpc.routing import Router
    from raftalloc.errors import RaftallocError

LONG_POLL_BACKOFF_S: Final = 0.75
LONG_POLL_BACKOFF_S_MAX: Final = 4.0


class LongPolls:
    """The long polls of one client."""

    def __init__(
        self,
        router: Router,
        record_failure: Callable[[str, RaftallocError], None],
        timeout: float,
        attempt_timeout: float,
    ) -> None:
        self._router = router
        self._record_failure = record_failure
        self._timeout = timeout
        self._attempt_timeout = attempt_timeout
        self._scopes: dict[str, set[asyncio.Timeout]] = {}
        """The timeout scope of each open poll, by address. Making a scope expire interrupts its poll."""

    async def poll[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        wait: float,
        urgent: bool = False,
        timeout: float | None = None,
    ) -> Response:
        """Send a call that the leader answers within `wait` seconds, and repeat it after a failure.

        A dead connection is noticed within 10 s, or 2 s if `urgent`. Raises `Overloaded` at once, and
        `Unavailable` after an outage of `timeout` seconds.
        """
        failures = 0
        outage_start = 0.0
        while True:
            sent_at = loop_time()
            try:
                return await self.poll_once(
                    method, request, response_type, wait=wait, urgent=urgent
                )
            except Overloaded:
                raise
            except (Unavailable, OutcomeUnknown) as error:
                if not failures or loop_time() - sent_at > IDLE_PING_AFTER_S:
                    failures = 0  # A poll that stayed open this long had a working connection.
                    outage_start = loop_time()
                if loop_time() - outage_start >= (self._timeout if timeout is None else timeout):
                    message = f"gave up after {failures + 1} attempts: {error}"
                    raise Unavailable(self._router.outages.with_remedy(message)) from error
            await long_poll_backoff(failures)
            failures += 1

    async def poll_once[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        wait: float,
        urgent: bool = False,
    ) -> Response:
        """Make one attempt of `poll`. Call `long_poll_backoff` before the next."""
        address = self._router.pick()
        seconds = max(wait, 0) + self._attempt_timeout
        metadata = ((PING_AFTER, str(URGENT_PING_AFTER_S if urgent else IDLE_PING_AFTER_S)),)
        polls = self._scopes.setdefault(address, set())
        try:
            async with asyncio.timeout(None) as scope:
                polls.add(scope)
                response, trailing = await unmonitored(self._router.transport(address)).unary(
                    method, request, response_type, timeout=seconds, metadata=metadata
                )
        except TimeoutError:  # `on_response` has interrupted this poll, to move it to the leader.
            raise NotLeader(self._router.leader) from None
        except Overloaded:
            raise
        except (Unavailable, OutcomeUnknown) as error:
            self._record_failure(address, error)
            raise
        finally:
            polls.discard(scope)
        self._router.record_response(address, trailing)
        return response

    def on_response(self, address: str) -> None:
        """If the leader has responded, end the polls on other replicas, so that all traffic uses one connection."""
        if self._scopes and address == self._router.leader:
            for other, polls in self._scopes.items():
                while polls and other != address:
                    polls.pop().reschedule(0)


async def long_poll_backoff(failures: int) -> None:
    """Sleep before a long poll is repeated. A failover ends those of all clients at once."""
    window_s = min(LONG_POLL_BACKOFF_S * max(failures, 1), LONG_POLL_BACKOFF_S_MAX)
    least_s = window_s / 2 if failures > 2 else 0  # An outage, rather than a failover.
    await asyncio.sleep(least_s + (window_s - least_s) * jitter())
