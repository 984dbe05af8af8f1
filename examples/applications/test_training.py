"""Give each test a private embedded replica. Run it with `pytest test_training.py`."""

import socket

import pytest

from raftalloc import Rejected, SyncResourceManager


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path / "raftalloc") as manager:
        here = {"hostname": socket.gethostname()}  # for local=True
        manager.register_node("box", {"cpu": 8}, devices=["A100"], attributes=here)
        yield manager
        assert manager.get_utilization_metrics().active_allocations == 0


def train(manager):
    with manager.acquire(cpu=4, gpu=1, agent_id="trainer", local=True) as allocation:
        return allocation.devices


def test_training_gets_a_gpu(manager):
    assert train(manager) == (0,)


def test_training_respects_its_quota(manager):
    manager.set_quota("trainer", {"cpu": 2})
    with pytest.raises(Rejected, match="quota"):
        train(manager)
