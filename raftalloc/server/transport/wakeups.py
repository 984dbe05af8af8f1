"""Let gRPC deliver more than one completion per event loop iteration.

grpc.aio's poller thread writes a byte to a socket for each completed operation, but the loop reads
only one byte per iteration. On a busy loop the socket fills, after about 280 bytes, and the thread
blocks. Messages then wait inside gRPC in arrival order, where a renewal cannot overtake anything.

gRPC's reader handles all queued completions, whatever it reads, so the other bytes can be discarded.
If a release renames that reader, nothing here applies, and a test fails.
"""

import socket
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable

_GRPC_READER: Final = "PollerCompletionQueue._handle_events"
_BYTES_MAX: Final = 4_096


def merge_grpc_wakeups(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap the reader that gRPC adds to `loop`. Call this before the loop first uses gRPC."""
    add_reader = loop.add_reader

    def add_merging_reader(source: Any, callback: Callable[..., object], *arguments: Any) -> None:
        function = getattr(callback, "func", None)
        if getattr(function, "__qualname__", "") == _GRPC_READER:
            add_reader(source, _read_merged, source, callback)
        else:
            add_reader(source, callback, *arguments)

    loop.add_reader = add_merging_reader  # type: ignore[method-assign, assignment]


def _read_merged(source: socket.socket, read: Callable[[], object]) -> None:
    """Leave one byte for gRPC's reader, which in some releases fails on an empty socket."""
    with suppress(BlockingIOError):
        pending = len(source.recv(_BYTES_MAX, socket.MSG_PEEK))
        if pending > 1:
            source.recv(pending - 1)
    read()
