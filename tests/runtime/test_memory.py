"""Process memory tuning."""

import gc
import mmap
import subprocess
import sys
import weakref
from contextlib import suppress

import pytest

from raftalloc.core.state.root import State
from raftalloc.runtime.memory import evict_library_pages, gc_paused, keep_freed_memory, refreeze_gc
from tools.bench.profiling.machine import resident_mb

PROGRAM = """
import sys
import llvmlite.binding
from raftalloc.runtime.memory import evict_library_pages
from tools.bench.profiling.machine import resident_mb
import os
before = resident_mb(os.getpid())
evicted = evict_library_pages("llvmlite")
print(evicted, before, resident_mb(os.getpid()))
llvmlite.binding.parse_assembly("define i32 @f() { ret i32 1 }").verify()
"""


def test_allocator_can_retain_freed_memory():
    assert keep_freed_memory()


def test_evicted_library_frees_memory_and_still_works():
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], check=True, capture_output=True, text=True
    )
    evicted, before, after = map(float, done.stdout.split())
    assert evicted > 0
    assert after < before / 2, done.stdout


def test_library_is_found_under_a_path_with_spaces(tmp_path):
    path = tmp_path / "my project" / "libexample.so"
    path.parent.mkdir()
    path.write_bytes(bytes(mmap.PAGESIZE))
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ):
        assert evict_library_pages("libexample") == mmap.PAGESIZE


def test_missing_library_and_process_have_no_pages():
    assert evict_library_pages("no such library") == 0
    assert resident_mb(2**22 + 1) == 0.0, "no such process"


def test_gc_resumes_after_an_error():
    with suppress(ValueError), gc_paused():
        assert not gc.isenabled()
        raise ValueError("damaged")
    assert gc.isenabled()


@pytest.mark.slow
def test_refreeze_collects_a_replaced_state():
    state = State()
    fleet = weakref.ref(state.fleet)
    gc.freeze()
    try:
        del state
        gc.collect()
        assert fleet() is not None
        refreeze_gc()
        assert fleet() is None
    finally:
        gc.unfreeze()


PACED_PROGRAM = """
import gc, sys
from collections import deque
from raftalloc.runtime.memory import pace_garbage_collection

heap_growth = pace_garbage_collection(int(sys.argv[1]))
recent, peak = deque(maxlen=50_000), 0
for _ in range(100):
    for _ in range(10_000):
        cycle = []
        cycle.append(cycle)
        recent.append(cycle)
    peak = max(peak, sys.getallocatedblocks())
    if "collects" in sys.argv and heap_growth() >= 2:
        gc.collect()
gc.collect()
print(peak / sys.getallocatedblocks())
"""


@pytest.mark.slow
@pytest.mark.parametrize(("mode", "bound"), [("2", 4), ("3 collects", 4), ("3", 5)])
def test_paced_collection_bounds_old_cyclic_garbage(mode, bound):
    command = [sys.executable, "-c", PACED_PROGRAM, *mode.split()]
    peak_to_live = float(subprocess.check_output(command))
    assert 1.5 < peak_to_live < bound
