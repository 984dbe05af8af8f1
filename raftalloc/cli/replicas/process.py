"""Start and signal a process that can outlive this one."""

import os
import signal
import sys
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.cli.replicas.directory import create_ignored_directory

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

_RESET_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass(slots=True)
class Process:
    """A process identified by PID and start time, so that a reused PID is never signalled.

    Attributes:
        started_ticks: Start time in clock ticks.
        exit_code: Set after exit, and only for a child of this process.
    """

    pid: int
    started_ticks: int
    exit_code: int | None = None

    @classmethod
    def from_row(cls, row: Mapping[str, int]) -> Process:
        return cls(int(row["pid"]), int(row["started_ticks"]))

    def to_row(self) -> dict[str, int]:
        return {"pid": self.pid, "started_ticks": self.started_ticks}

    @classmethod
    def spawn(cls, module: str, arguments: Sequence[str], log: Path) -> Process:
        """Run `python -m module arguments...` in a new process group, appending its output to `log`.

        The group shields a replica from Ctrl-C and hangups, so the parent can stop it cleanly. A new
        session would too, but Linux shares the CPU equally among sessions ("autogroup" in sched(7)).
        That starves the leader, and lets low-priority workers compete with the other replicas.
        """
        create_ignored_directory(log.parent, mode=0o700)
        flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND
        pid = os.posix_spawn(
            sys.executable,
            [sys.executable, "-m", module, *arguments],
            os.environ,
            file_actions=[
                (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0),
                (os.POSIX_SPAWN_OPEN, 1, str(log), flags, 0o644),
                (os.POSIX_SPAWN_DUP2, 1, 2),
            ],
            setsigdef=_RESET_SIGNALS,
            setpgroup=0,
        )
        return cls(pid, _start_ticks(pid))

    def alive(self) -> bool:
        """Return whether the process is running, reaping it if it is an exited child."""
        if self.exit_code is not None:
            return False
        try:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
        except ChildProcessError:  # Started by another CLI invocation.
            return self.started_ticks != 0 and _start_ticks(self.pid) == self.started_ticks
        if pid == 0:
            return True
        self.exit_code = os.waitstatus_to_exitcode(status)
        return False

    def send(self, signum: signal.Signals) -> bool:
        """Send a signal. Return False if the process has already exited."""
        if not self.alive():
            return False
        try:
            os.kill(self.pid, signum)
        except ProcessLookupError:
            return False
        return True

    def find_helpers(self, log: Path) -> list[Process]:
        """Return the children that have outlived this process. They still have its `log` open."""
        try:
            os.killpg(self.pid, 0)  # This only tests whether the group still exists.
        except OSError:
            return []
        from raftalloc.agent.host import find_group_members  # Deferred: psutil is slow to import.

        # The log tells them from a later group with the same ID.
        pids = find_group_members(self.pid, with_file=str(log.resolve()))
        return [Process(pid, _start_ticks(pid)) for pid in pids]


def _start_ticks(pid: int) -> int:
    from raftalloc.agent.host import process_start_ticks  # Deferred: psutil is slow to import.

    return process_start_ticks(pid)
