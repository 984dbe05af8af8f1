"""Run a command and its descendants under a `reaper`, with terminal job control.

This process stays in the terminal's foreground and forwards signals, so the command gets each one
exactly once. The command takes over the terminal when the kernel stops it for using it.
"""

import errno
import math
import os
import signal
import subprocess
import sys
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final

from raftalloc.agent import host
from raftalloc.cli.job import reaper, terminal
from raftalloc.cli.job.workers import SparedWorkers

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping, Sequence

type Descendants = Callable[[int], list[int]]

SIGNAL_EXIT_BASE: Final = 128
EXIT_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
_WATCHDOG: Final = 'read _; kill -s KILL -- "-$0"'
"""Kills the group when its input closes, even if SIGKILL has hit both this process and the reaper."""
_REPORT_BYTES: Final = 1 << 20
"""At least the capacity of a pipe."""


class Job:
    """A running command. Call `poll` regularly, and `close` at the end.

    Attributes:
        exit_code: The command's exit code as a shell reports it, or None while it runs.
        is_interrupted: Whether the job was told to exit. A command that handles that signal and
            succeeds clears it, except after SIGTERM.
        has_unhandled_sigint: Whether SIGINT ended the command, or came after its exit.
        was_sent_sigint: Whether the job got SIGINT from its caller or the terminal.
        was_sent_sigterm: Whether the job got SIGTERM from its caller or from `terminate`.
        has_timed_out: Whether the reaper killed the command because of `set_timeout`.
        exited_cpu_s: The CPU time of the processes that the reaper has waited for.
        reports: The descriptor of the pipe from the reaper, which `poll` reads.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str], timeout_s: float
    ) -> None:
        """Start the command, or raise `OSError`."""
        self.exit_code: int | None = None
        self.is_interrupted = self.has_timed_out = False
        self.has_unhandled_sigint = self.was_sent_sigint = False
        self.exited_cpu_s = 0.0
        self.was_sent_sigterm = self._was_killed = False
        self._spared = SparedWorkers()
        self._pid = 0
        self._start_error = errno.ECHILD
        self._stop_signal = 0
        self._exit_status: int | None = None
        self._caller_ignores_reads = terminal.stop_ignoring_reads()
        self._reaper, self._timeouts, self.reports = _start_reaper(command, environment)
        # An inherited SIG_IGN discards exit statuses.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self.set_timeout(timeout_s)
        self._read_reports()
        if not self._pid:
            self._close_pipes()
            raise OSError(self._start_error, os.strerror(self._start_error))
        os.set_blocking(self._timeouts, False)
        os.set_blocking(self.reports, False)
        self._terminal = terminal.SharedTerminal(self._pid)
        self._watchdog = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, str(self._pid)],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    def send(self, signum: int) -> None:
        """Send SIGTERM or SIGKILL to the whole job, and another signal to the command's group."""
        if signum == signal.SIGTERM:
            self._send_sigterm()
        else:
            self._send_with_group(signum, self.process_ids() if signum == signal.SIGKILL else [])

    def _send_sigterm(self) -> None:
        pids = self.own_process_ids()
        self._spared.select(pids)
        if self._spared.programs:
            self._record_signal(signal.SIGTERM)
            _send_each(signal.SIGTERM, (pid for pid in pids if pid not in self._spared.programs))
        else:
            self._send_with_group(signal.SIGTERM, pids)

    def _send_with_group(self, signum: int, others: Iterable[int]) -> None:
        """Signal the command's group, which includes a process that is just starting, and some others."""
        self._record_signal(signum)
        is_key = signum in terminal.KEY_SIGNALS
        with (
            self._terminal.not_relaying() if is_key else nullcontext(),
            suppress(ProcessLookupError, PermissionError),
        ):
            os.killpg(self._pid, signum)
        for pid in others:
            with suppress(ProcessLookupError, PermissionError):
                if os.getpgid(pid) != self._pid:
                    os.kill(pid, signum)

    def terminate(self) -> None:
        """Send SIGTERM only once, because many programs skip their cleanup on a second one."""
        if not self.was_sent_sigterm:
            self._send_sigterm()

    def set_timeout(self, seconds: float) -> None:
        """Have the job killed unless this is called again in time."""
        if seconds < math.inf:
            self._tell_reaper(reaper.TIMEOUT.pack(seconds))

    def poll(self) -> bool:
        """Handle changes of state, and return whether any process of the job is left."""
        self._record_signal(self._terminal.relay_keys())
        with suppress(BlockingIOError):
            while self._has_reaper:
                self._read_reports()
        if self._exit_status is not None and self.exit_code is None:
            self._on_exit(self._exit_status)
        if not self._has_reaper and self.exit_code is None:  # Someone killed the reaper.
            self.send(signal.SIGKILL)
            self.exit_code = SIGNAL_EXIT_BASE + signal.SIGKILL
            self._was_killed = True
        if due := self._spared.pop_due():
            _send_each(signal.SIGTERM, due.intersection(self.process_ids()))
        stop_signal = self._stop_signal or self._terminal.find_ignored_access()
        self._stop_signal = 0
        if stop_signal and self.exit_code is None:
            self._on_stop(stop_signal)
        return self._has_reaper

    @property
    def needs_frequent_polls(self) -> bool:
        """Whether it is stopping, or its terminal must be watched. Otherwise `reports` is readable at each change."""
        return self.exit_code is not None or self.was_sent_sigterm or self._terminal.needs_polls

    def process_ids(self, descendants: Descendants = host.descendants) -> list[int]:
        """Return the job's processes."""
        if self._has_reaper:
            return descendants(self._reaper.pid)
        return descendants(self._pid) if self.exit_code is None else []

    def own_process_ids(self, descendants: Descendants = host.descendants) -> list[int]:
        """Leave out the jobs of nested `run` commands, which signal and watch those themselves."""
        pids = self.process_ids(descendants)
        reapers = (pid for pid in pids if reaper.__name__ in host.command_line(pid))
        nested = {pid for each in reapers for pid in descendants(each)}
        return [pid for pid in pids if pid not in nested]

    def close(self) -> None:
        """Kill whatever is left, and take the terminal back."""
        self._close_pipes()
        self._record_signal(self._terminal.flush_keys())
        if self._was_killed:  # A shell would do this, but it sees only an exit code.
            self._terminal.restore_modes()
        self._terminal.close()
        self._watchdog.communicate()

    @property
    def _has_reaper(self) -> bool:
        return self._reaper.returncode is None

    def _tell_reaper(self, message: bytes) -> None:
        with suppress(BrokenPipeError, BlockingIOError):
            os.write(self._timeouts, message)

    def _close_pipes(self) -> None:
        os.close(self._timeouts)
        os.close(self.reports)
        self._reaper.wait()

    def _read_reports(self) -> None:
        """Apply the available reports. Each was written at once, so none is cut short."""
        lines = os.read(self.reports, _REPORT_BYTES).decode().splitlines()
        if not lines:
            self._reaper.wait()
        for word, text in map(str.split, lines):
            number = int(text)
            match word:
                case reaper.STARTED:
                    self._pid = number
                case reaper.FAILED:
                    self._start_error = number
                case reaper.CPU_MS:
                    self.exited_cpu_s = number / 1000
                case reaper.TIMED_OUT:
                    self.has_timed_out = self._exit_status is None
                case reaper.STATUS if os.WIFSTOPPED(number):
                    self._stop_signal = os.WSTOPSIG(number)
                case reaper.STATUS:
                    self._exit_status = number

    def _record_signal(self, signum: int) -> None:
        self.was_sent_sigterm |= signum == signal.SIGTERM
        self.is_interrupted |= signum in EXIT_SIGNALS
        self.was_sent_sigint |= signum == signal.SIGINT
        self.has_unhandled_sigint |= signum == signal.SIGINT and self.exit_code is not None

    def _on_exit(self, status: int) -> None:
        self._record_signal(self._terminal.flush_keys())  # The command may have handled this key.
        code = os.waitstatus_to_exitcode(status)
        self.exit_code = code if code >= 0 else SIGNAL_EXIT_BASE - code
        self._was_killed = (
            code < 0 or self.was_sent_sigterm
        )  # A launcher may exit with a code instead.
        self.has_unhandled_sigint = code == -signal.SIGINT
        self.is_interrupted &= self.was_sent_sigterm or code != 0

    def _on_stop(self, signum: int) -> None:
        """Give the command the terminal, or else stop with it so that the shell regains control."""
        if signum in terminal.ACCESS_SIGNALS:
            self._on_terminal_access(signum)
            return
        if self._terminal.take_back():  # Ctrl-Z reached only the command's group.
            terminal.suspend(-os.getpgrp(), signal.SIGTSTP)
        elif signum == signal.SIGSTOP:
            return  # Someone paused the command on purpose.
        else:
            terminal.suspend(os.getpid(), signal.SIGTSTP)
        self.send(signal.SIGCONT)

    def _on_terminal_access(self, signum: int) -> None:
        """Do what the kernel would if the command were in the caller's process group."""
        if self._terminal.lend():
            self.send(signal.SIGCONT)
        elif self._caller_ignores_reads or terminal.is_caller_orphaned():
            # The caller cannot stop and wait for `fg`, so the access must fail.
            self._terminal.close()
            self._tell_reaper(reaper.ORPHAN)
        else:
            terminal.suspend_in_background(-os.getpgrp(), signum)
            self.send(signal.SIGCONT)


def _start_reaper(
    command: Sequence[str], environment: Mapping[str, str]
) -> tuple[subprocess.Popen[bytes], int, int]:
    """Return the reaper, and the pipes to and from it."""
    (its_input, timeouts), (reports, its_output) = os.pipe(), os.pipe()
    ends = its_input, its_output
    try:
        for descriptor in ends:
            os.set_inheritable(descriptor, True)
        arguments = [sys.executable, "-P", "-m", reaper.__name__, *map(str, ends), *command]
        process = subprocess.Popen(arguments, env=environment, close_fds=False, process_group=0)
        return process, timeouts, reports
    finally:
        for descriptor in ends:
            os.close(descriptor)


def _send_each(signum: int, pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)
