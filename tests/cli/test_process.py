"""Processes that a command starts."""

import os

from raftalloc.cli.replicas.process import Process


def test_replica_has_its_own_process_group_but_shares_the_session(tmp_path):
    pid = Process.spawn("platform", [], tmp_path / "log").pid
    assert (os.getpgid(pid), os.getsid(pid)) == (pid, os.getsid(0))
    assert os.waitpid(pid, 0) == (pid, 0)
