"""Run a command and its descendants as one process group, with terminal job control.

This process stays in the terminal's foreground and forwards signals, so the command gets each one
exactly once. The command takes over the terminal when the kernel stops it for using it.
"""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.agent import host

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

SIGNAL_EXIT_BASE: Final = 128
_WATCHDOG: Final = 'read group && { read _; kill -s KILL -- "-$group"; }'
"""Kills the group when its input closes, which also happens if this process gets SIGKILL."""


class Job:
    """A running command. Call `poll` regularly, and `close` at the end.

    Attributes:
        exit_code: The command's exit code as a shell reports it, or None while it runs.
        is_stopping: Whether the job has been asked to exit.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        """Start the command, or raise `OSError`."""
        self.exit_code: int | None = None
        self.is_stopping = False
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            bufsize=0,
            start_new_session=True,
        )
        try:
            self._pid = os.posix_spawnp(
                command[0],
                list(command),
                environment,
                setpgroup=0,
                setsigdef=(signal.SIGPIPE, signal.SIGXFSZ),  # Python ignores these.
            )
        except OSError:
            self._watchdog.communicate()
            raise
        assert self._watchdog.stdin is not None
        self._watchdog.stdin.write(b"%d\n" % self._pid)

    def send(self, signum: int) -> None:
        """Signal every process of the job."""
        self.is_stopping |= signum == signal.SIGTERM
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._pid, signum)

    def terminate(self) -> None:
        """Send SIGTERM only once, because many programs skip their cleanup on a second one."""
        if not self.is_stopping:
            self.send(signal.SIGTERM)

    def poll(self) -> bool:
        """Handle a change of state, and return whether any process of the job is left."""
        if self.exit_code is None:
            pid, status = os.waitpid(self._pid, os.WNOHANG | os.WUNTRACED)
            if pid and os.WIFSTOPPED(status):
                self._on_stop(os.WSTOPSIG(status))
            elif pid:
                code = os.waitstatus_to_exitcode(status)
                self.exit_code = code if code >= 0 else SIGNAL_EXIT_BASE - code
        return self.exit_code is None or any(map(self._is_member, host.process_ids()))

    def process_ids(self) -> list[int]:
        """Return the job's live processes."""
        return list(filter(self._is_member, host.process_ids()))

    def close(self) -> None:
        """Kill whatever is left, and take the terminal back."""
        self._watchdog.communicate()
        _pass_terminal(self._pid, os.getpgrp())

    def _is_member(self, pid: int) -> bool:
        try:
            return os.getpgid(pid) == self._pid and host.process_start_ticks(pid) != 0
        except OSError:
            return False

    def _on_stop(self, signum: int) -> None:
        """Give the command the terminal, or else stop with it so that the shell regains control."""
        own_group = os.getpgrp()
        if _pass_terminal(self._pid, own_group):  # Ctrl-Z reached only the command's group.
            _suspend(-own_group)
        elif signum == signal.SIGSTOP:
            return  # Someone paused the command on purpose.
        elif signum == signal.SIGTSTP or not _pass_terminal(own_group, self._pid):
            _suspend(os.getpid())
        self.send(signal.SIGCONT)


def _suspend(pid: int) -> None:
    """Stop this process or its group as Ctrl-Z would, and return when it is continued."""
    handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
    os.kill(pid, signal.SIGTSTP)
    signal.signal(signal.SIGTSTP, handler)


def _pass_terminal(from_group: int, to_group: int) -> bool:
    """Change the terminal's foreground group if it is `from_group`, and return whether it was."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    try:
        with Path("/dev/tty").open("rb", buffering=0) as terminal:
            if os.tcgetpgrp(terminal.fileno()) != from_group:
                return False
            os.tcsetpgrp(terminal.fileno(), to_group)
            return True
    except OSError:  # There is no terminal.
        return False
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
