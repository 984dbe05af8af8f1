"""The part of `retry.Caller` on which its session writes and long polls build."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Sequence

    from google.protobuf.message import Message

    from raftalloc.client.rpc.call_state import CallState
    from raftalloc.client.rpc.routing import Router
    from raftalloc.client.rpc.transport import Response
    from raftalloc.errors import RaftallocError


class Sender(Protocol):
    """Sends attempts and decides on their retries."""

    @property
    def timeout(self) -> float: ...

    @property
    def attempt_timeout(self) -> float: ...

    @property
    def router(self) -> Router: ...

    def start_call(self, method: str, timeout: float | None) -> CallState: ...

    async def call_replica(
        self,
        address: str,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float | None = None,
        is_write: bool = True,
    ) -> Response: ...

    async def send_with_retries(
        self,
        state: CallState,
        request: Message,
        response_type: type[Response],
        metadata: Sequence[tuple[str, str]] = (),
    ) -> Response: ...

    async def wait_to_retry(self, error: RaftallocError, count: int, deadline: float) -> None: ...

    def record_failure(self, address: str, error: RaftallocError) -> None: ...

    def with_remedy(self, message: str) -> str: ...

    def exhausted_error(self, state: CallState) -> RaftallocError: ...
