"""The sampler attributes a process's CPU time to the right parts of the program."""

import os
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from tools.bench.figures import Figures
from tools.bench.profiling import parts
from tools.bench.profiling.machine import cpu_seconds

ROOT = Path(__file__).resolve().parents[3]
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT)}
BURNS = """
import threading, time
from raftalloc.core import machine
from raftalloc.storage import snapshots

def burn(seconds):
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        sum(range(100))

exec("def decide(burn): burn(0.6)", vars(machine))
exec("def keep(burn): burn(0.3)", vars(snapshots))
input("loaded\\n")
done, over = threading.Event(), threading.Event()
threading.Thread(target=lambda: (burn(0.2), done.set(), over.wait()), name="raft-log").start()
machine.decide(burn)
snapshots.keep(burn)
time.sleep(0.2)
done.wait()
input("burnt\\n")
over.set()
"""


@pytest.mark.slow
def test_sampled_time_matches_the_work_done(tmp_path):
    (tmp_path / "burns.py").write_text(BURNS)
    log = tmp_path / "burns.log"
    with subprocess.Popen(
        [sys.executable, "-m", *parts.sampling_command(log, "burns")],
        cwd=tmp_path, env=ENVIRONMENT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1,
    ) as burning:  # fmt: skip
        assert burning.stdin is not None
        assert burning.stdout is not None
        assert burning.stdout.readline() == "loaded\n"
        before = parts.seconds_by_part(burning.pid, log)
        burning.stdin.write("\n")
        assert burning.stdout.readline() == "burnt\n"
        after = parts.seconds_by_part(burning.pid, log)
        total = cpu_seconds(burning.pid)
        burning.stdin.write("\n")
    assert burning.returncode == 0, "the sampling timer fired during exit"
    spent = {part: after[part] - before[part] for part in parts.PARTS}
    expected = dict.fromkeys(parts.PARTS, 0.0) | {"decide": 0.6, "store": 0.3, "journal": 0.2}
    assert spent == pytest.approx(expected, abs=0.06)
    assert sum(after.values()) == pytest.approx(total, abs=0.06), "some time was not attributed"


@pytest.mark.slow
def test_every_server_module_has_a_part():
    script = "import sys, raftalloc.server.main; print(*sys.modules)"
    loaded = subprocess.run(
        [sys.executable, "-c", script], env=ENVIRONMENT, capture_output=True, text=True, check=True
    ).stdout.split()  # fmt: skip
    modules = [name for name in loaded if name.startswith("raftalloc.")]
    assert "raftalloc.core.machine" in modules
    unknown = [name for name in modules if parts.part_of(name) is None]
    assert not unknown, "give them a part in tools/bench/profiling/parts.py"


def test_table_lists_only_existing_modules_and_parts():
    modules = [name for name in parts.TABLE if name.startswith("raftalloc")]
    assert [name for name in modules if find_spec(name) is None] == []
    assert {*parts.TABLE.values()} == {*parts.PARTS, parts.CALLER}


def test_longest_prefix_wins():
    assert parts.part_of("raftalloc.core.machine.apply") == "decide"
    assert parts.part_of("raftalloc.core.columnar.table.Table.add") == parts.CALLER
    assert parts.part_of("raftalloc.server.convert.batch_request._whole") == "convert"
    assert parts.part_of("numpy.sum") is None


def test_costs_appear_in_json_and_table():
    figures = Figures()
    cpu = {"leader": 0.003, "leader/decide": 0.002, "leader/fold": 0.001, "followers/decide": 0.004}
    parts.record(figures, "batch", "1000_", {**cpu, "followers/fold": 0.0}, 1000, "us/grant")
    result = figures.to_json()["batch"]
    assert result["1000_cpu_leader"]["median"] == 3.0
    assert result["1000_leader_decide"] == {
        "min": 2.0,
        "median": 2.0,
        "max": 2.0,
        "unit": "us/grant",
    }
    table = [line.split() for line in figures.table()]
    assert table[-4:] == [
        ["batch", "1000,", "us/grant", "leader", "followers"],
        ["decide", "2", "4"],
        ["fold", "1", "0"],
        ["total", "3", "4"],
    ]
