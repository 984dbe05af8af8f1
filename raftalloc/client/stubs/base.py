"""Base class of the service stubs."""

from google.protobuf.message import Message

from raftalloc.client.rpc.retry import Caller

PAGE_SIZE = 1000
HISTORICAL_TIMEOUT_S = 60.0
"""Default timeout for historical reads, which may need to replay many log entries."""
BACKGROUND_DEADLINE_S_MIN = 5.0
BACKGROUND_DELAY_FRACTION = 0.01
BACKGROUND_DELAY_S_MAX = 0.2


def background_delay(deadline_s: float) -> float:
    """Return how long the cluster may hold back a call that is due within `deadline_s`."""
    if deadline_s < BACKGROUND_DEADLINE_S_MIN:
        return 0
    return min(deadline_s * BACKGROUND_DELAY_FRACTION, BACKGROUND_DELAY_S_MAX)


class Service:
    """A stub for the gRPC service named by `path`.

    A manager hands out views of its stubs, which share every attribute but the anchor.
    """

    __slots__ = ("__dict__", "__weakref__", "_anchor")

    path = ""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self._anchor: object = None
        """Keeps a manager's connection open. A method that returns a stream must pass it on."""

    def _method(self, name: str) -> str:
        """Return the full method path, such as `/raftalloc.api.v1.Allocator/Allocate`."""
        return f"/raftalloc.api.v1.{self.path}/{name}"

    async def _read_long[Response: Message](
        self,
        name: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        stale: bool = False,
        endpoint: str = "",
    ) -> Response:
        """Call a `long_running` method, whose single attempt may need the whole timeout."""
        seconds = max(HISTORICAL_TIMEOUT_S, self._caller.timeout) if timeout is None else timeout
        return await self._caller.read(
            self._method(name),
            request,
            response_type,
            timeout=seconds,
            stale=stale,
            is_long=True,
            address=endpoint,
        )

    async def _read[Response: Message](
        self,
        name: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        stale: bool = False,
        endpoint: str = "",
    ) -> Response:
        """Read the current state, or a past state, which any replica can serve."""
        method = self._method(name)
        # all callers' requests have these fields
        if not (request.at_index or request.at_time_ms):  # type: ignore[attr-defined]
            return await self._caller.read(
                method, request, response_type, timeout=timeout, stale=stale
            )
        seconds = HISTORICAL_TIMEOUT_S if timeout is None else timeout
        return await self._caller.call_replica(
            endpoint, method, request, response_type, timeout=seconds, is_write=False, stale=stale
        )
