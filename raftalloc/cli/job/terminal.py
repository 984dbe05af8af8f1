"""Share the terminal between a job's process group and its caller's, as if they were one group.

Only one group can be in the foreground, and the kernel stops any other that uses the terminal. So the
terminal goes to the group that was last stopped for it, also among parallel steps, as of `make -j`.
"""

import os
import signal
import subprocess
import termios
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftalloc.agent import host

if TYPE_CHECKING:
    from collections.abc import Iterator
    from io import FileIO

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
        self._modes: list[Any] = []
        self._probe = None if _foreground() is None else _start_probe(job_group)
        if self._probe and signal.SIGTTIN in _survived_signals(job_group):
            os.killpg(job_group, signal.SIGCONT)  # Repeat an access that came before the probe.

    @property
    def needs_polls(self) -> bool:
        """Whether `relay_keys` or `find_ignored_access` can have a result."""
        if self._listener is not None:
            return True
        return bool(self._probe and _survived_signals(self._job_group) & set(ACCESS_SIGNALS))

    def find_ignored_access(self) -> int:
        """Return an access signal that stopped the command's children but not the command, or 0.

        For example, `timeout` ignores these signals, and `pixi run` catches them.
        """
        pending = host.process_signals(self._probe.pid, "ShdPnd") if self._probe else set()
        for signum in pending.intersection(ACCESS_SIGNALS):
            if signum in _survived_signals(self._job_group):
                return signum
        return 0

    def lend(self) -> bool:
        """Put the job in the foreground, unless its caller is in the background."""
        if not _is_caller_in_foreground():
            return False
        self._modes = self._modes or _read_modes()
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

    def restore_modes(self) -> None:
        """Undo the job's changes to the terminal, such as to its echo, unless another group now uses it."""
        if self._modes and self.take_back():
            with suppress(OSError, termios.error), _open_terminal() as terminal:
                termios.tcsetattr(terminal, termios.TCSANOW, self._modes)

    def relay_keys(self) -> int:
        """Pass a Ctrl-C that reached only the job on to the caller, and return its signal or 0."""
        if self._listener is None or self._listener.poll() is None:
            return 0
        return self.flush_keys()

    def flush_keys(self) -> int:
        """Like `relay_keys`, but include a key that the listener has not yet had time to report."""
        if self._listener is None:
            return 0
        signum = self._stop_listening()
        self._listen()
        return signum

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
        probe, self._probe = self._probe, None
        if probe is not None:
            probe.kill()
            probe.communicate()

    def _is_job_a_shell(self) -> bool:
        """Return whether the command does job control, so that its keys would not reach a caller."""
        if signal.getsignal(signal.SIGTSTP) == signal.SIG_IGN:  # Any command inherits that.
            return False
        return {signal.SIGTSTP, signal.SIGTTOU} <= host.process_signals(self._job_group, "SigIgn")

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

    def _stop_listening(self) -> int:
        """End the listener, relay the key that it saw, and return its signal or 0."""
        listener, self._listener = self._listener, None
        if listener is None:
            return 0
        listener.send_signal(signal.SIGCONT)
        listener.communicate()
        if listener.returncode not in KEY_SIGNALS or self._is_job_a_shell():
            return 0
        _send_with_action(-os.getpgrp(), listener.returncode, signal.SIG_IGN)
        return listener.returncode

    def _on_caller_access(self, signum: int, _frame: object) -> None:
        """Return the terminal to another process of the caller's group, as in `run ... | less`."""
        if _is_caller_in_foreground():
            _set_foreground(os.getpgrp())
            os.killpg(os.getpgrp(), signal.SIGCONT)
        else:
            suspend_in_background(os.getpid(), signum)


def stop_ignoring_reads() -> bool:
    """Keep a job on a terminal from inheriting an ignored SIGTTIN, and return whether it would have.

    A shell ignores it in `$(...)`. The job's reads would then fail instead of asking for the terminal.
    """
    is_ignored = signal.getsignal(signal.SIGTTIN) == signal.SIG_IGN and _foreground() is not None
    if is_ignored:
        signal.signal(signal.SIGTTIN, lambda *_: None)
    return is_ignored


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
    living = list(filter(host.process_start_ticks, host.group_members(group)))
    # A `run` that was killed leaves the terminal with an empty group.
    return not living or any(callers.intersection(host.ancestors(pid)) for pid in living)


def _start_probe(group: int) -> subprocess.Popen[bytes] | None:
    """Add an idle process to a group. It blocks signals, so a stop stays pending until SIGCONT."""
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    try:
        return subprocess.Popen(
            ["/bin/cat"],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            process_group=group,
        )
    except OSError:  # The group has no members left.
        return None
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _survived_signals(pid: int) -> set[int]:
    """Return the signals that neither stop nor end a process."""
    return host.process_signals(pid, "SigIgn", "SigCgt", "SigBlk")


def _send_with_action(pid: int, signum: int, own_action: signal.Handlers) -> None:
    handler = signal.signal(signum, own_action)
    os.kill(pid, signum)
    signal.signal(signum, handler)


def _open_terminal() -> FileIO:
    return Path("/dev/tty").open("rb", buffering=0)


def _read_modes() -> list[Any]:
    with suppress(OSError, termios.error), _open_terminal() as terminal:
        return termios.tcgetattr(terminal)
    return []


def _foreground() -> int | None:
    with suppress(OSError), _open_terminal() as terminal:
        return os.tcgetpgrp(terminal.fileno())
    return None


def _set_foreground(group: int) -> None:
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    with suppress(OSError), _open_terminal() as terminal:
        os.tcsetpgrp(terminal.fileno(), group)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
