"""Calls for mypy to check. It fails on an unused `ignore`, so each one asserts that a mistake is caught."""

from pathlib import Path

import raftalloc
from raftalloc import ResourceManager, ResourceRequest, SyncAllocation, SyncResourceManager


async def valid_calls(manager: SyncResourceManager, request: ResourceRequest) -> str:
    SyncResourceManager(data_dir=Path("data"), config_path=Path("c.toml"), tls=Path("tls"))
    await ResourceManager(Path("c.toml")).acquire(cpu=1, agent_id="a", cancel_on_loss=True)
    manager.acquire(request, on_notice=SyncAllocation.release)
    return manager.acquire({"gpu": 0.5}, memory="1Gi", agent_id="a", wait=3, local=True).node_id


async def mistakes(manager: SyncResourceManager, held: SyncAllocation) -> None:
    _ = raftalloc.SyncManager  # type: ignore[attr-defined]  # not exported
    _ = held.nodeid  # type: ignore[attr-defined]  # misspelled
    manager.acquire(cpus=1, agent_id="a")  # type: ignore[call-overload]  # misspelled
    manager.acquire(cpu=1, agent_id=7)  # type: ignore[call-overload]  # not a string
    manager.acquire(cpu=1, agent_id="a", timeout=30)  # type: ignore[call-overload]  # means wait
    manager.acquire(cpu=1, agent_id=1)  # type: ignore[call-overload]
    await ResourceManager().acquire(cpus=1, agent_id="a")  # type: ignore[call-overload]  # misspelled
