"""Hold SIGTERM back from the workers that a program needs to finish its work, until that program exits.

These are the workers of PyTorch's DataLoader and of Celery, with their subprocesses, and the fork servers of
multiprocessing. Any other process may have its own work to save, or its parent may wait for it to end.
"""

from __future__ import annotations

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


class SparedWorkers:
    """The workers that have not yet been sent SIGTERM.

    Attributes:
        programs: The process ID of each worker's program, by the worker's.
    """

    def __init__(self) -> None:
        self.programs: dict[int, int] = {}

    def select(self, pids: Collection[int]) -> None:
        """Find the workers among a job's processes. Call it before any of them is signalled."""
        self.programs = {pid: program for pid in pids if (program := _find_program(pid, pids))}

    def pop_due(self) -> set[int]:
        """Remove and return the workers whose program has exited, with their new subprocesses."""
        exited = {program for program in set(self.programs.values()) if not host.ancestors(program)}
        due = {pid for pid, program in self.programs.items() if program in exited}
        for pid in due:
            del self.programs[pid]
        # The other children of a fork server have had their signal, and may be saving.
        subprocesses = (host.descendants(pid) for pid in due if not _is_fork_server(pid))
        return due.union(*subprocesses)


def _find_program(pid: int, job: Collection[int]) -> int:
    """Return the outermost process of the job for which this one is spared, or 0."""
    # The children of a fork server work for its parent.
    ancestors = [each for each in host.ancestors(pid) if each in job and not _is_fork_server(each)]
    for parent, child in pairwise([*reversed(ancestors), pid]):
        if _is_celery(parent) or _is_data_loader(child) or _is_fork_server(child):
            return parent
    return 0


def _is_celery(pid: int) -> bool:
    command = host.command_line(pid) or [""]
    return command[0].startswith(_CELERY_TITLE) or find_python_script(command) == "celery"


def _is_data_loader(pid: int) -> bool:
    return host.process_name(pid) == _DATA_LOADER_NAME


def _is_fork_server(pid: int) -> bool:
    # Its children have the same command line.
    return _FORK_SERVER_CODE in " ".join(host.command_line(pid)) and not host.is_fork(pid)
