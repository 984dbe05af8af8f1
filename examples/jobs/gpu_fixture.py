"""Give each test a card of its own under pytest-xdist.

Copy this into conftest.py, and run `CUDA_DEVICE_ORDER=PCI_BUS_ID pytest -n 4`.
"""

import pytest

from raftalloc import SyncResourceManager


@pytest.fixture
def device():
    with SyncResourceManager() as manager, manager.acquire(gpu=1, local=True, wait="1h") as held:
        yield f"cuda:{held.gpus[0].index}"
