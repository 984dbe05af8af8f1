"""Which processes of a job are spared the first SIGTERM, and for how long."""

import stat
from typing import NamedTuple

import pytest

from raftalloc.cli.job import workers

REAPER = 1
FORK_SERVER = "python -c import sys; from multiprocessing.forkserver import main; main(3, 4)"
SPAWNED = "python -c spawn_main(tracker_fd=5, pipe_handle=7) --multiprocessing-fork"


class Process(NamedTuple):
    parent: int
    command: str = "python train.py"
    name: str = "python"
    is_fork: bool = False
    reads: tuple = ()
    writes: tuple = ()


@pytest.fixture
def processes(monkeypatch):
    """Replace the host's process table with a dictionary."""
    table = {}

    def ancestors(pid):
        return [table[pid].parent, *ancestors(table[pid].parent)] if pid in table else []

    def descendants(pid):
        return [each for each in table if pid in ancestors(each)]

    def pipe_ends(pid, access):
        process = table.get(pid, Process(0))
        return dict(enumerate(process.reads if access == stat.S_IRUSR else process.writes, 7))

    monkeypatch.setattr(workers.host, "pipe_ends", pipe_ends)
    monkeypatch.setattr(workers.host, "ancestors", ancestors)
    monkeypatch.setattr(workers.host, "descendants", descendants)
    monkeypatch.setattr(workers.host, "command_line", lambda pid: table[pid].command.split())
    monkeypatch.setattr(workers.host, "process_name", lambda pid: table[pid].name)
    monkeypatch.setattr(workers.host, "is_fork", lambda pid: table[pid].is_fork)
    return table


def select(processes):
    spared = workers.SparedWorkers()
    spared.select(list(processes))
    return spared


@pytest.mark.parametrize(
    ("command", "is_celery"),
    [
        ("/app/bin/python3.11 bin/celery -A tasks worker", True),
        ("python -X dev -m celery -A tasks worker", True),
        ("[celeryd: celery@host:MainProcess] -active- (-A tasks worker)", True),
        ("python train.py celery worker", False),
        ("python celery/train.py", False),
        ("uv run celery -A tasks worker", False),
        ("sh celery worker", False),
        ("", False),
    ],
)
def test_only_celery_keeps_its_forks_and_their_subprocesses(processes, command, is_celery):
    processes[2] = Process(REAPER, command)
    processes[3] = Process(2, command, is_fork=True)
    processes[4] = Process(3, "ffmpeg")
    assert select(processes).programs == ({3: 2, 4: 2} if is_celery else {})


def test_data_loader_and_fork_server_are_spared_until_their_rank_exits(processes):
    launcher, rank, server, loader, decoder, pool_worker, late_decoder = range(2, 9)
    processes[launcher] = Process(REAPER)
    processes[rank] = Process(launcher)
    processes[server] = Process(rank, FORK_SERVER)
    processes[loader] = Process(server, FORK_SERVER, "pt_data_worker", is_fork=True)
    processes[decoder] = Process(loader, "ffmpeg")
    processes[pool_worker] = Process(server, FORK_SERVER, is_fork=True)
    spared = select(processes)
    assert set(spared.programs) == {server, loader, decoder}

    processes[late_decoder] = Process(loader, "ffmpeg")
    del processes[launcher]
    assert spared.pop_due() == set()
    del processes[rank]
    assert spared.pop_due() == {server, loader, decoder, late_decoder}
    assert spared.pop_due() == set()


@pytest.mark.parametrize(
    ("worker", "is_starting"),
    [
        (Process(2, SPAWNED, reads=("target",)), True),
        (Process(2, SPAWNED, reads=("own", "target")), False),
        (Process(2, SPAWNED, is_fork=True, reads=("target",)), False),
        (Process(3, FORK_SERVER, is_fork=True, reads=("target", "target")), True),
        (Process(3, FORK_SERVER, is_fork=True, reads=("own", "own", "target")), False),
    ],
)
def test_worker_is_spared_while_it_reads_its_target(processes, worker, is_starting):
    processes[2] = Process(REAPER, writes=("target",))
    processes[3] = Process(2, FORK_SERVER)
    processes[4] = worker
    assert (4 in select(processes).programs) == is_starting


@pytest.mark.parametrize(("name", "due"), [("python", {3, 4}), ("pt_data_worker", set())])
def test_starting_worker_is_judged_after_it_could_take_its_name(processes, name, due):
    processes[2] = Process(REAPER, writes=("target",))
    processes[3] = Process(2, SPAWNED, reads=("target",))
    processes[4] = Process(3, "ffmpeg")
    spared = select(processes)
    assert [spared.pop_due(), spared.pop_due()] == [set(), set()]

    processes[3] = Process(2, SPAWNED)
    assert spared.pop_due() == set()
    processes[3] = Process(2, SPAWNED, name)
    processes[5] = Process(3, SPAWNED, "pt_data_worker", is_fork=True)
    assert spared.pop_due() == due
    assert spared.pop_due() == set()


def test_workers_whose_program_has_already_exited_are_not_spared(processes):
    processes[2] = Process(REAPER, FORK_SERVER)
    processes[3] = Process(2, FORK_SERVER, "pt_data_worker", is_fork=True)
    processes[4] = Process(3, "ffmpeg")
    assert select(processes).programs == {}
