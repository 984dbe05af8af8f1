"""A fixture that keeps worker processes responsive. Import it into a conftest.py."""

import subprocess
from functools import partial

import pytest

from raftalloc.runtime.system import SystemChild, SystemSpawn
from tools.support.forking.programs import WORKER_MODULES, python_with

_start_as_in_production = SystemSpawn.start_child


async def _start_child(spawner, module, arguments):
    if module not in ("raftalloc.server.worker.main", "raftalloc.server.worker.rollups"):
        return await _start_as_in_production(spawner, module, arguments)
    source = f"import {module} as worker; worker.NICENESS = 0; worker.main()"
    command = [*python_with(*WORKER_MODULES), "-c", source, *arguments]
    return await SystemChild.start(partial(subprocess.Popen, command))


@pytest.fixture(scope="module", autouse=True)
def forked_workers():
    """Fork the workers of in-process replicas at normal priority, or parallel tests would starve them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SystemSpawn, "start_child", _start_child)
        yield
