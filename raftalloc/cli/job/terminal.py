"""Share the terminal between a job's process group and its caller's, as if they were one group.

Only one group can be in the foreground, and the kernel stops any other that uses the terminal. So the
terminal goes to the group that was last stopped for it, also among parallel steps, as of `make -j`.
"""

from __future__ import annotations

import os
import signal
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from raftalloc.agent import host

if TYPE_CHECKING:
    from collections.abc import Iterator

ACCESS_SIGNALS: Final = (signal.SIGTTIN, signal.SIGTTOU)
"""The kernel sends these to a background group that uses the terminal."""
KEY_SIGNALS: Final = (signal.SIGINT, signal.SIGQUIT)
_KEY_LISTENER: Final = (
    "trap '' HUP TERM USR1 USR2 TSTP TTIN TTOU; trap 'exit 2' INT; trap 'exit 3' QUIT; echo; read _"
)
"""Joins the job's group, and exits with the number of the first of `KEY_SIGNALS` that the group gets."""


class SharedTerminal:
    """The controlling terminal, if there is one, as one job uses it."""

    def __init__(self, job_group: int) -> None:
        self._job_group = job_group
        self._listener: subprocess.Popen[bytes] | None = None

    def lend(self) -> bool:
        """Put the job in the foreground, unless its caller is in the background."""
        if not _is_caller_in_foreground():
            return False
        self._listen()
        for signum in ACCESS_SIGNALS:
            signal.signal(signum, self._on_caller_access)
        _set_foreground(self._job_group)
        return True

    def take_back(self) -> bool:
        """Put the caller in the foreground if the job is there, and return whether it was."""
        is_lent = _foreground() == self._job_group
        if is_lent:
            _set_foreground(os.getpgrp())
        return is_lent

    def relay_keys(self) -> bool:
        """Pass a Ctrl-C that reached only the job on to the caller, and return whether there was one."""
        if self._listener is None or self._listener.poll() is None:
            return False
        was_pressed = self._stop_listening()
        self._listen()
        return was_pressed

    @contextmanager
    def not_relaying(self) -> Iterator[None]:
        """Keep a signal that the block sends to the job from being taken for a key."""
        was_listening = self._listener is not None
        self._stop_listening()
        yield
        if was_listening:
            self._listen()

    def close(self) -> None:
        self.take_back()
        self._stop_listening()

    def _listen(self) -> None:
        if self._listener is not None:
            return
        with suppress(PermissionError):  # The group has no members left.
            self._listener = subprocess.Popen(
                ["/bin/sh", "-c", _KEY_LISTENER],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                process_group=self._job_group,
            )
            assert self._listener.stdout is not None
            self._listener.stdout.readline()  # The traps are set.

    def _stop_listening(self) -> bool:
        """End the listener, relay the key that it saw, and return whether there was one."""
        listener, self._listener = self._listener, None
        if listener is None:
            return False
        listener.send_signal(signal.SIGCONT)
        listener.communicate()
        if listener.returncode not in KEY_SIGNALS:
            return False
        _send_with_action(-os.getpgrp(), listener.returncode, signal.SIG_IGN)
        return True

    def _on_caller_access(self, signum: int, _frame: object) -> None:
        """Return the terminal to another process of the caller's group, as in `run ... | less`."""
        if _is_caller_in_foreground():
            _set_foreground(os.getpgrp())
            os.killpg(os.getpgrp(), signal.SIGCONT)
        else:
            suspend_in_background(os.getpid(), signum)


def suspend(pid: int, signum: int) -> None:
    """Stop this process or its group with a job-control signal, and return when it is continued."""
    _send_with_action(pid, signum, signal.SIG_DFL)


def suspend_in_background(pid: int, signum: int) -> None:
    """Call `suspend`, unless a parallel step has done so meanwhile and the user has typed `fg`."""
    group = _foreground()
    if not _is_caller_in_foreground() and _foreground() == group:
        suspend(pid, signum)


def is_caller_orphaned() -> bool:
    """Return whether the caller's process group is orphaned, so that no shell can continue it."""
    own_group = os.getpgrp()
    for member in host.group_members(own_group):
        for parent in host.ancestors(member)[:1]:
            with suppress(ProcessLookupError):
                if os.getpgid(parent) != own_group and os.getsid(parent) == os.getsid(0):
                    return False
    return True


def _is_caller_in_foreground() -> bool:
    """Return whether the caller's group has the terminal, or has lent it to one of its jobs."""
    group = _foreground()
    if group is None:
        return False
    if group == os.getpgrp():
        return True
    callers = set(host.group_members(os.getpgrp()))
    lineages = list(filter(None, map(host.ancestors, host.group_members(group))))
    # A `run` that was killed leaves the terminal with an empty group.
    return not lineages or any(map(callers.intersection, lineages))


def _send_with_action(pid: int, signum: int, own_action: signal.Handlers) -> None:
    handler = signal.signal(signum, own_action)
    os.kill(pid, signum)
    signal.signal(signum, handler)


def _foreground() -> int | None:
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        return os.tcgetpgrp(terminal.fileno())
    return None


def _set_foreground(group: int) -> None:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    with suppress(OSError), Path("/dev/tty").open("rb", buffering=0) as terminal:
        os.tcsetpgrp(terminal.fileno(), group)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
