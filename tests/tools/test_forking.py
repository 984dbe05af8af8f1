"""A forked child behaves like a new interpreter."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from raftalloc.cli.local_cluster import LocalCluster
from tools.support.forking.programs import RAFTALLOC, python_with

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper")

FORKED = python_with("colorsys")
IS_FORKED = "import sys; print('colorsys' in sys.modules)"
DESCRIBE = """
import gc, os, signal, sys
print(__name__, sys.argv, sys.path, os.getcwd(), os.getppid(), os.umask(0), gc.isenabled())
print(os.environ["GREETING"], "HOME" in os.environ, input(), os.listdir("/proc/self/fd"))
print([group == os.getpid() or group for group in (os.getpgrp(), os.getsid(0))])
print([signal.getsignal(n) for n in range(1, 32)], signal.pthread_sigmask(signal.SIG_BLOCK, []))
for stream in (sys.stdin, sys.stdout, sys.stderr):
    print(stream.name, stream.errors, stream.line_buffering, stream.seekable(), file=sys.stderr)
"""


def outcome(*command, **options):
    result = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    return result.returncode, result.stdout, result.stderr


def address_layout(process):
    """Forks of one interpreter share its randomized addresses, as they do its hash seed."""
    return Path(f"/proc/{process.pid}/auxv").read_bytes()


def test_modules_are_already_imported():
    assert outcome(*FORKED, "-c", IS_FORKED) == (0, "True\n", "")


@pytest.mark.parametrize(
    "target",
    [("-c", DESCRIBE), ("-m", "describe"), ("describe.py",)],
    ids=["source", "module", "script"],
)
@pytest.mark.parametrize("options", [{}, {"process_group": 0}, {"start_new_session": True}])
def test_process_state_matches(target, options, tmp_path):
    (tmp_path / "describe.py").write_text(DESCRIBE)
    environment = os.environ | {"GREETING": "hello"}
    environment.pop("HOME", None)
    options = options | {"cwd": tmp_path, "env": environment, "input": "line\n"}
    fresh = outcome(sys.executable, *target, "argument", **options)
    assert fresh[0] == 0
    assert outcome(*FORKED, *target, "argument", **options) == fresh


@pytest.mark.parametrize(
    "source",
    [
        "raise SystemExit(3)",
        "1 / 0",
        "import signal; signal.raise_signal(signal.SIGINT)",
        "import signal; signal.raise_signal(signal.SIGTERM)",
        "import atexit; atexit.register(print, 'at exit')",
        "import threading; threading.Timer(0.01, print, ['from a thread']).start()",
    ],
)
def test_exit_status_and_output_match(source):
    assert outcome(*FORKED, "-c", source)[:2] == outcome(sys.executable, "-c", source)[:2]


def test_child_inherits_a_later_change_to_the_parent():
    outcome(*FORKED, "-c", "pass")
    before = os.umask(0o123)
    try:
        assert outcome(*FORKED, "-c", "import os; print(oct(os.umask(0)))")[1] == "0o123\n"
    finally:
        os.umask(before)


def test_asyncio_sees_a_killed_process_group(run):
    async def kill():
        child = await asyncio.create_subprocess_exec(
            *FORKED, "-c", "import signal; signal.pause()", process_group=0
        )
        os.killpg(child.pid, signal.SIGKILL)
        return await child.wait()

    assert run(kill()) == -signal.SIGKILL


def test_changed_startup_variable_gives_a_new_interpreter(tmp_path):
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    assert outcome(*FORKED, "-c", IS_FORKED, env=environment)[1] == "False\n"


def test_command_in_another_source_tree_runs_that_source(tmp_path):
    (tmp_path / "raftalloc").mkdir()
    (tmp_path / "raftalloc/__init__.py").write_text("raise SystemExit(9)")
    assert outcome(*RAFTALLOC, cwd=tmp_path)[0] == 9


def test_failed_import_is_an_error():
    with pytest.raises((ChildProcessError, ConnectionError)):
        outcome(*python_with("no_such_module"), "-c", "pass")


@pytest.mark.slow
@pytest.mark.cluster
def test_each_replica_is_forked_from_its_own_interpreter(run, tmp_path):
    async def check():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_leader()
            replicas = [psutil.Process(cluster.pid(name)) for name in cluster.replica_ids]
            assert all("--replica" not in replica.cmdline() for replica in replicas)
            assert len({address_layout(replica) for replica in replicas}) == 3

    run(check())
