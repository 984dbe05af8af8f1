"""The parent process of a job: `python -m ...reaper TIMEOUTS_FD REPORTS_FD COMMAND...`.

As a child subreaper (see prctl(2)), it adopts the job's orphans, so every process of the job stays
its descendant, whatever its group or session. It exits when none is left. It kills them all if
`raftalloc run` dies, or sends no new timeout within the last one.
"""

import ctypes
import errno
import os
import select
import signal
import struct
import sys
import threading
import time
from contextlib import suppress
from typing import Final

from raftalloc.cli.job.locale import restore_locale

TIMEOUT: Final = struct.Struct("d")
"""A message to the reaper: the seconds until it kills the job."""
ORPHAN: Final = TIMEOUT.pack(-1)
"""A message to the reaper: leave the session, which makes the job an orphaned process group."""
# A report is a line with one of these words and a number.
STARTED: Final = "started"  # The command's process ID.
FAILED: Final = "failed"  # An errno.
STATUS: Final = "status"  # The command's wait status.
CPU_MS: Final = "cpu"  # The total of the processes that have exited.
TIMED_OUT: Final = "timeout"

_PR_SET_CHILD_SUBREAPER: Final = 36
_KILL_INTERVAL_S: Final = 0.05
_SURVIVED: Final = (
    signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2,
)  # fmt: skip


def main(timeouts: int, reports: int, command: list[str]) -> None:
    for descriptor in (timeouts, reports):
        os.set_inheritable(descriptor, False)
    for signum in _SURVIVED:
        # The command would inherit SIG_IGN, but not a handler.
        if signal.getsignal(signum) is not signal.SIG_IGN:
            signal.signal(signum, lambda *_: None)
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    restore_locale()
    try:
        pid = _spawn(command)
    except OSError as error:
        _report(reports, FAILED, error.errno or 0)
        return
    _report(reports, STARTED, pid)
    threading.Thread(target=_watch, args=(timeouts, reports, pid), daemon=True).start()
    with suppress(ChildProcessError):
        while True:
            child, status = os.waitpid(-1, os.WUNTRACED)
            times = os.times()
            _report(reports, CPU_MS, round(1000 * (times.children_user + times.children_system)))
            if child == pid:
                _report(reports, STATUS, status)
                pid = pid if os.WIFSTOPPED(status) else 0


def _spawn(command: list[str]) -> int:
    """Start the command in a new process group. `posix_spawn` would change which signals it ignores."""
    on_child_exit = signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # SIG_IGN discards exit statuses.
    errors, child_errors = os.pipe()
    pid = os.fork()
    if pid == 0:
        try:
            os.setpgid(0, 0)
            signal.signal(signal.SIGCHLD, on_child_exit)
            for signum in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these.
                signal.signal(signum, signal.SIG_DFL)
            _execute(command)
        except OSError as error:
            os.write(child_errors, bytes([error.errno or 0]))
        finally:
            os._exit(1)
    os.close(child_errors)
    failure = os.read(errors, 1)
    os.close(errors)
    if failure:
        os.waitpid(pid, 0)
        raise OSError(failure[0], os.strerror(failure[0]))
    return pid


def _execute(command: list[str]) -> None:
    try:
        os.execvp(command[0], command)
    except OSError as error:
        if error.errno != errno.ENOEXEC:
            raise
    import shutil  # Imported late, so that every job starts sooner.

    # Like execvp(3), take a file without `#!` for a shell script.
    os.execv("/bin/sh", ["/bin/sh", shutil.which(command[0]) or command[0], *command[1:]])


def _watch(timeouts: int, reports: int, job_group: int) -> None:
    """Wait until the timeouts stop coming, then kill descendants until this process exits."""
    seconds = None
    while select.select([timeouts], [], [], seconds)[0]:
        if not (message := os.read(timeouts, TIMEOUT.size)):
            break
        if message == ORPHAN:
            _leave_session(job_group)
        else:
            (seconds,) = TIMEOUT.unpack(message)
    os.set_blocking(reports, False)  # The pipe to a stopped reader may be full.
    _report(reports, TIMED_OUT, 0)
    from raftalloc.agent import host  # Imported late, so that every job starts sooner.

    while True:
        for pid in host.descendants(os.getpid()):
            with suppress(ProcessLookupError, PermissionError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(_KILL_INTERVAL_S)


def _leave_session(job_group: int) -> None:
    with suppress(OSError):
        os.setpgid(0, job_group)  # The leader of a group cannot start a session.
        os.setsid()
    with suppress(OSError):
        os.killpg(job_group, signal.SIGCONT)


def _report(reports: int, word: str, number: int) -> None:
    with suppress(BrokenPipeError, BlockingIOError):
        os.write(reports, f"{word} {number}\n".encode())


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3:])
    os._exit(0)  # Nothing needs cleaning up, and the release waits for this exit.
