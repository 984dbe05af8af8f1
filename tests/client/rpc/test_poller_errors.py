"""Errors that grpcio's poller logs when several event loops use it."""

import asyncio
import errno
from contextlib import closing

import pytest

import raftalloc.client.rpc.transport  # noqa: F401 - installs the filter

POLLER = (
    "Exception in callback PollerCompletionQueue._handle_events(<_UnixSelecto...e debug=False>)()"
)


@pytest.mark.parametrize(
    ("message", "error", "is_logged"),
    [
        (POLLER, BlockingIOError(), False),
        (POLLER, RuntimeError("Event loop is closed"), False),
        (POLLER, OSError(errno.EBADF, "Bad file descriptor"), False),
        (POLLER, OSError(errno.EMFILE, "Too many open files"), True),
        (POLLER, RuntimeError("another problem"), True),
        ("Exception in callback application()", RuntimeError("Event loop is closed"), True),
    ],
)
def test_only_harmless_poller_errors_are_dropped(message, error, is_logged, caplog):
    with closing(asyncio.new_event_loop()) as loop:
        loop.call_exception_handler({"message": message, "exception": error})
    assert bool(caplog.records) == is_logged
