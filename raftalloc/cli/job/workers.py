"""Hold SIGTERM back from the workers of a Python program that handles it, so that it can save first.

A worker is a fork of the program, or a process that multiprocessing or joblib has started for it. Any other
subprocess may be a program that has its own work to save.
"""

from __future__ import annotations

import math
import signal
from typing import TYPE_CHECKING, Final

from raftalloc.agent import host
from raftalloc.client.rpc.retry import loop_time

if TYPE_CHECKING:
    from collections.abc import Sequence

_DEFAULT_GRACE_S: Final = 10.0
"""Stands in for an unknown grace period, as after a plain `kill`. `docker stop` allows this long."""
_WORKER_ARGUMENTS: Final = (
    "from multiprocessing.spawn ",
    "from multiprocessing.forkserver ",
    "joblib.externals.loky.",
)
_DATA_LOADER: Final = "pt_data_worker"
"""The name of a PyTorch DataLoader's worker, whose handler only ends it."""


class SparedWorkers:
    """The workers that have not yet been sent SIGTERM.

    Only a worker that the signal would kill is spared, since one with a handler may have its own work to save.
    It is spared until its program exits, but a program may also be waiting for its workers to end. So it is signalled
    halfway through the grace period, which leaves time to save afterwards. No program waits for a data loader.
    """

    def __init__(self) -> None:
        self.pids: set[int] = set()
        self._programs: set[int] = set()
        self._halfway_at = math.inf

    def select(self, pids: Sequence[int]) -> None:
        """Find the workers among a job's processes. Call it before any of them is signalled."""
        # Read now, because a handler may restore the default action before it saves.
        self._programs = {pid for pid in pids if _handles_sigterm(pid) and _is_python(pid)}
        workers = {pid for pid in pids if self._has_program(pid) and _dies_of_sigterm(pid)}
        # A worker that outlived its subprocess would record an interrupted task as done.
        self.pids = workers.difference(*(host.ancestors(pid) for pid in pids if pid not in workers))

    def limit(self, grace_s: float) -> None:
        """Fit the delay into a grace period that starts now. It never gets longer."""
        grace_s = _DEFAULT_GRACE_S if grace_s == math.inf else grace_s
        self._halfway_at = min(self._halfway_at, loop_time() + grace_s / 2)

    def pop_due(self) -> set[int]:
        """Remove and return the workers that are due or have exited, with any processes that they have started."""
        due = set(filter(self._is_due, self.pids))
        self.pids -= due
        return due.union(*map(host.descendants, due)) - self.pids

    def _is_due(self, pid: int) -> bool:
        if not self._has_program(pid):
            return True
        return loop_time() >= self._halfway_at and not _loads_data(pid)

    def _has_program(self, pid: int) -> bool:
        """Return whether the process works for a living program, perhaps through a fork server."""
        while _is_worker(pid):
            pid = host.parent_id(pid)
            if pid in self._programs:
                return True
        return False


def _is_worker(pid: int) -> bool:
    return (
        host.is_fork(pid)
        # Newer Pythons put other statements before these.
        or any(mark in word for word in host.command_line(pid) for mark in _WORKER_ARGUMENTS)
        or _is_data_loader(host.parent_id(pid))  # A decoder such as ffmpeg.
    )


def _dies_of_sigterm(pid: int) -> bool:
    return _loads_data(pid) or not _handles_sigterm(pid)


def _loads_data(pid: int) -> bool:
    return _is_data_loader(pid) or _is_data_loader(host.parent_id(pid))


def _is_data_loader(pid: int) -> bool:
    return host.process_name(pid) == _DATA_LOADER


def _handles_sigterm(pid: int) -> bool:
    return signal.SIGTERM in host.process_signals(pid, "SigCgt")


def _is_python(pid: int) -> bool:
    # Other forks keep the signal. Those of a shell would go on to the script's next command.
    return host.executable_name(pid).startswith(("python", "pypy"))
