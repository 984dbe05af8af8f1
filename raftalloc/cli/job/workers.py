"""Hold SIGTERM back from the workers that a program needs to finish its work, until that program exits.

These are the workers of PyTorch's DataLoader and of Celery, with their subprocesses, and the fork servers of
multiprocessing. Any other process may have its own work to save, or its parent may wait for it to end.
A worker that is still starting cannot be recognized yet, so the decision waits until it has started.
"""

import re
import stat
from collections import Counter
from itertools import pairwise
from typing import TYPE_CHECKING, Final

from raftalloc.agent import host
from raftalloc.cli.job.script import find_python_script

if TYPE_CHECKING:
    from collections.abc import Collection

_DATA_LOADER_NAME: Final = "pt_data_worker"
_CELERY_TITLE: Final = "[celeryd:"
"""Replaces Celery's command line if setproctitle is installed."""
_FORK_SERVER_CODE: Final = "from multiprocessing.forkserver import main"
_SPAWN_ARGUMENTS: Final = re.compile(r"pipe_handle=(\d+)\) --multiprocessing-fork$")


class SparedWorkers:
    """The workers that have not yet been sent SIGTERM.

    Attributes:
        programs: Maps each worker's process ID to that of the program that needs it.
    """

    def __init__(self) -> None:
        self.programs: dict[int, int] = {}
        self._job_pids: set[int] = set()
        self._starting: set[int] = set()  # Spared until they can be recognized.
        self._just_started: set[int] = set()  # The next `pop_due` classifies these.

    def select(self, pids: Collection[int]) -> None:
        """Find the workers among a job's processes. Call it before any of them is signalled."""
        self.programs.clear()
        self._classify(pids)

    def pop_due(self) -> set[int]:
        """Remove and return the processes that are no longer spared. Call it at regular intervals."""
        return self._pop_orphans() | self._pop_non_workers()

    def _classify(self, pids: Collection[int]) -> set[int]:
        """Spare the workers among some processes, and return the others."""
        self._job_pids.update(pids)
        self._starting.update(filter(_is_starting, pids))
        for pid in pids:
            if program := self._find_program(pid):
                self.programs[pid] = program
            else:
                self.programs.pop(pid, None)
        return set(pids).difference(self.programs)

    def _find_program(self, pid: int) -> int:
        """Return the outermost process of the job for which this one is spared, or 0."""
        # The children of a fork server work for its parent.
        in_job = (each for each in host.ancestors(pid) if each in self._job_pids)
        ancestors = [each for each in in_job if not _is_fork_server(each)]
        for parent, child in pairwise([*reversed(ancestors), pid]):
            may_load_data = child in self._starting or _is_data_loader(child)
            if may_load_data or _is_celery(parent) or _is_fork_server(child):
                return parent
        return 0

    def _pop_non_workers(self) -> set[int]:
        """Remove and return the processes that have started and are not workers, with their subprocesses."""
        # PyTorch names a worker just after it has started, so the decision waits for one more call.
        started = self._just_started.intersection(self.programs)
        self._starting -= self._just_started
        self._just_started = {pid for pid in self._starting if not _is_starting(pid)}
        return self._classify(started.union(*map(host.descendants, started)))

    def _pop_orphans(self) -> set[int]:
        """Remove and return the workers whose program has exited, with their new subprocesses."""
        exited = {program for program in set(self.programs.values()) if not host.ancestors(program)}
        due = {pid for pid, program in self.programs.items() if program in exited}
        for pid in due:
            del self.programs[pid]
        # The other children of a fork server have had their signal, and may be saving.
        subprocesses = (host.descendants(pid) for pid in due if not _is_fork_server(pid))
        return due.union(*subprocesses)


def _is_starting(pid: int) -> bool:
    """Return whether a child of `spawn` or `forkserver` still imports its program or loads its target.

    It reads both from a pipe. Then it closes that descriptor, and keeps a duplicate to watch its program.
    """
    command = " ".join(host.command_line(pid))
    spawn_arguments = _SPAWN_ARGUMENTS.search(command)
    if not spawn_arguments and _FORK_SERVER_CODE not in command:
        return False
    inputs = host.pipe_ends(pid, stat.S_IRUSR)
    match host.ancestors(pid):
        case [program, *_] if spawn_arguments and not host.is_fork(pid):
            pipes = {inputs.get(int(spawn_arguments[1]))}
        case [server, program, *_] if _is_fork_server(server):
            pipes = {pipe for pipe, count in Counter(inputs.values()).items() if count > 1}
        case _:
            return False
    # A worker that has started may have pipes of its own.
    return not pipes.isdisjoint(host.pipe_ends(program, stat.S_IWUSR).values())


def _is_celery(pid: int) -> bool:
    command = host.command_line(pid) or [""]
    return command[0].startswith(_CELERY_TITLE) or find_python_script(command) == "celery"


def _is_data_loader(pid: int) -> bool:
    return host.process_name(pid) == _DATA_LOADER_NAME


def _is_fork_server(pid: int) -> bool:
    # Its children have the same command line.
    return _FORK_SERVER_CODE in " ".join(host.command_line(pid)) and not host.is_fork(pid)
