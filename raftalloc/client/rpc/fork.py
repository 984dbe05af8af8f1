"""Fail at once in a forked child, where inherited threads and gRPC state would hang or crash."""

from __future__ import annotations

import os
import weakref
from typing import Final

from raftalloc.errors import InvalidRequest

_REMEDY: Final = (
    'start workers with multiprocessing.get_context("spawn"), or first use raftalloc after forking'
)


class ForkGuard:
    """Remembers whether this process was forked from one that had gRPC channels."""

    def __init__(self) -> None:
        self._channels: weakref.WeakSet[object] = weakref.WeakSet()
        self._is_unsafe = False
        os.register_at_fork(after_in_child=self._on_fork)

    def track(self, channel: object) -> None:
        self._channels.add(channel)

    def check(self) -> None:
        if self._is_unsafe:
            raise InvalidRequest(
                "process", "was forked with a gRPC connection open, so it cannot use gRPC", _REMEDY
            )

    def _on_fork(self) -> None:
        self._is_unsafe |= bool(self._channels)


FORK_GUARD: Final = ForkGuard()


def forked_error() -> InvalidRequest:
    return InvalidRequest("manager", "belongs to the parent process", _REMEDY)
