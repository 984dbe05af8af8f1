"""Start query and rollup workers from a fork server, which imports their modules only once.

Importing is most of the cost of a short test that needs a worker. The workers are still separate processes that run
their real `main`.
"""

import importlib
import multiprocessing
import os
import sys
from types import SimpleNamespace

from raftalloc.runtime.system import SystemChild, SystemSpawn

_WORKERS = ["raftalloc.server.worker.main", "raftalloc.server.worker.rollups"]
_start_interpreter = SystemSpawn.start_child


async def start_child(spawner, module, arguments):
    """Stand in for `SystemSpawn.start_child`."""
    if module not in _WORKERS:
        return await _start_interpreter(spawner, module, arguments)
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_WORKERS)

    def launch(stdin, stdout):
        process = context.Process(
            target=_run_worker, args=(module, arguments, stdin, stdout), daemon=True
        )
        process.start()
        # The part of `subprocess.Popen` that `SystemChild` uses.
        return SimpleNamespace(pid=process.pid, kill=process.kill, wait=process.join)

    return await SystemChild.start(launch)


def _run_worker(module, arguments, stdin, stdout):
    os.dup2(stdin.fileno(), sys.stdin.fileno())
    os.dup2(stdout.fileno(), sys.stdout.fileno())
    sys.argv = [module, *arguments]
    worker = importlib.import_module(module)
    worker.NICENESS = 0  # Tests that run in parallel would starve it.
    worker.main()
