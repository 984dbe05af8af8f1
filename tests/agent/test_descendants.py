"""The quick sample of a process tree equals the scan of all processes."""

import os
import signal
import subprocess
import sys

import psutil
import pytest

from raftalloc.agent import host

# A thread starts the shell, and the kernel lists children by thread.
PROGRAM = """
import subprocess, threading
script = "sleep 600 & (sleep 600 & echo ready; wait) & wait"
threading.Thread(target=subprocess.run, args=(["sh", "-c", script],)).start()
"""


@pytest.fixture
def program():
    command = [sys.executable, "-c", PROGRAM]
    with subprocess.Popen(command, stdout=subprocess.PIPE, process_group=0) as process:
        process.stdout.readline()
        yield process
        os.killpg(process.pid, signal.SIGKILL)


def test_sample_finds_the_children_of_every_thread_without_a_scan(program, monkeypatch):
    expected = sorted(host.descendants(program.pid))
    assert len(expected) == 4
    if os.path.exists("/proc/thread-self/children"):
        monkeypatch.delattr(psutil.Process, "children")
    assert sorted(host.sample_descendants(program.pid)) == expected


def test_sample_of_an_exited_process_is_empty():
    with subprocess.Popen(["true"]) as process:
        process.wait()
    assert host.sample_descendants(process.pid) == []
