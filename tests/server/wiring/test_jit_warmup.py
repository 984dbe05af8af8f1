"""Loading and compiling the kernel, with a tiny function in its place."""

import asyncio
import os
import sys
import tempfile
import threading
from types import SimpleNamespace

import pytest

from raftalloc.core.model.commands import CommandEnvelope, Origin
from raftalloc.runtime.system import SystemClock
from raftalloc.server.wiring import jit_warmup
from raftalloc.server.wiring.jit_warmup import COMPILE_AFTER_COMMANDS, KernelLoader
from tests.core.support.commands import allocate

pytestmark = pytest.mark.slow

STAND_IN = """
import os
from raftalloc.server.worker.compiler import prepare

def add(number):
    return number + 1

def load():
    import numba
    return numba.njit(cache=True)(add)(1) == 2

if __name__ == "__main__":
    # Only record the priority: on a busy machine, the lowest gets no CPU time for minutes.
    increments = []
    os.nice = increments.append
    prepare()
    with open(__file__ + ".runs", "a") as runs:
        print(*increments, file=runs)
    from stand_in import load
    os._exit(0 if load() else 1)
"""


@pytest.fixture
def source(tmp_path, monkeypatch):
    path = tmp_path / "stand_in.py"
    path.write_text(STAND_IN)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    monkeypatch.setattr("gc.freeze", lambda: None)
    yield path
    sys.modules.pop("stand_in", None)


def build_loader(source, loads):
    def load():
        loads.append(__import__("stand_in").load())
        return True

    return KernelLoader(load, [str(source)], str(source))


def entry(count):
    return SimpleNamespace(commands=[CommandEnvelope(allocate(cpu=1, count=count), Origin())])


async def settle(*loaders):
    await asyncio.gather(*(each.wait(SystemClock(), 150) for each in loaders))


def test_cached_kernel_loads_without_compiling():
    script = "from raftalloc.service.fsm.kernel_cache import load_cached; assert load_cached()"
    assert os.spawnv(os.P_WAIT, sys.executable, [sys.executable, "-c", script]) == 0


@pytest.mark.parametrize("is_read_only", [False, True])
def test_only_a_load_compiles_and_only_once(run, source, monkeypatch, is_read_only):
    if is_read_only:  # A file in the directory's place also stops root.
        source.with_name("__pycache__").touch()
        monkeypatch.setenv("XDG_CACHE_HOME", str(source))
    runs = source.with_name("stand_in.py.runs")
    loads = []
    loaders = [build_loader(source, loads) for _ in range(3)]
    for loader in loaders:
        loader.mark_daemon()
        loader.preload()
        for _ in range(COMPILE_AFTER_COMMANDS):
            loader.observe(entry(1))
    run(settle(*loaders), 160)
    assert (runs.exists(), loads) == (False, [])

    for loader in loaders:
        loader.observe(entry(COMPILE_AFTER_COMMANDS))
    run(settle(*loaders), 160)
    assert runs.read_text().split() == ["19"], "one compiler ran, at the lowest priority"
    assert loads == [True] * 3

    restarted = build_loader(source, loads)
    restarted.mark_daemon()
    restarted.preload()
    run(settle(restarted), 160)
    assert len(loads) == 4, "a later start finds the cache"


@pytest.mark.parametrize("trigger", ["batches", "idle"])
def test_cached_kernel_loads_only_on_demand(run, source, monkeypatch, trigger):
    loaded = threading.Event()
    monkeypatch.setattr(jit_warmup, "_may_be_cached", lambda _: True)
    monkeypatch.setattr(jit_warmup, "load_cached", lambda *_: loaded.set())
    loader = build_loader(source, [])
    loader.mark_daemon()
    for _ in range(COMPILE_AFTER_COMMANDS):
        loader.observe(entry(1))
    run(settle(loader), 160)
    assert not loaded.is_set()
    if trigger == "batches":
        loader.observe(entry(COMPILE_AFTER_COMMANDS))
    if trigger == "idle":
        loader.preload()
    assert loaded.wait(60)
    run(settle(loader), 160)


@pytest.mark.parametrize("exit_code", [0, 1])
def test_compiler_that_caches_nothing_leaves_the_slow_path(run, source, exit_code):
    uncached = []

    def load(**options):
        uncached.extend(options)
        raise jit_warmup.NotCompiled

    loader = KernelLoader(load, ["-c", f"raise SystemExit({exit_code})"], str(source))
    loader.mark_daemon()
    loader.observe(entry(COMPILE_AFTER_COMMANDS))
    run(settle(loader), 160)
    assert uncached == []


def test_embedded_replica_waits_before_it_compiles(run, source, monkeypatch):
    steps = []
    monkeypatch.setattr(jit_warmup, "time", SimpleNamespace(sleep=steps.append))
    monkeypatch.setattr(KernelLoader, "_compile", lambda _: steps.append("compile"))
    loader = build_loader(source, [])
    loader.observe(entry(COMPILE_AFTER_COMMANDS))
    run(settle(loader), 160)
    assert steps == [jit_warmup.EMBEDDED_DELAY_SECONDS, "compile"]
