"""Raising the rules version needs the support of every replica, and stops builds that lack it."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import admin_pb2
from raftalloc.client.client import Client
from raftalloc.core.decide import rules_version
from raftalloc.core.evolve import dispatch
from raftalloc.core.model.commands import SwitchRules
from raftalloc.core.state import root
from raftalloc.errors import DataDirectoryError, InvalidRequest, Rejected, ReplicaFailed
from raftalloc.server.wiring import components
from raftalloc.service.peers import gossip
from tests.server.support.cluster import running_cluster
from tests.service.support.fakes import Replica, entry_of
from tools.support.memory_store import MemoryStore
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.conftest import Run


@pytest.fixture
def starts_on_rules_1(monkeypatch: pytest.MonkeyPatch) -> None:
    """Start clusters on rules 1, as if an older build had created them."""
    monkeypatch.setattr(components, "RULES_VERSION", root.GENESIS_RULES)


@pytest.fixture
def supports_only_rules_1(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the state machine support only rules 1."""
    for module in (root, rules_version, dispatch):
        monkeypatch.setattr(module, "RULES_VERSION", root.GENESIS_RULES)


@pytest.mark.slow
def test_rules_are_raised_only_after_every_replica_reports_support(
    run: Run, tmp_path: Path, free_ports: Callable[[int], list[int]], starts_on_rules_1: None
):
    async def scenario() -> None:
        async with running_cluster(tmp_path, free_ports) as members:
            leader = await members.leader()
            addresses = [member.address for member in members.members]
            async with Client(addresses) as client:
                status = await client.admin.status()
                assert (status.rules_version, status.rules_supported) == (1, root.RULES_VERSION)
                peers = leader.replica._gossip.peers
                await until(lambda: len(peers) == 2)
                name = next(iter(peers))
                reported = peers[name]
                peers[name] = gossip.PeerVersion(reported.version, 1)
                with pytest.raises(
                    Rejected, match=f"no support for rules version 2 reported by {name}"
                ) as rejected:
                    await client.admin.raise_rules(admin_pb2.RaiseRulesRequest(version=2))
                assert rejected.value.code == "RULES_UNKNOWN"
                with pytest.raises(Rejected, match="no support for rules version 99"):
                    await client.admin.raise_rules(admin_pb2.RaiseRulesRequest(version=99))
                with pytest.raises(InvalidRequest, match="version"):
                    await client.admin.raise_rules(admin_pb2.RaiseRulesRequest())

                def all_support() -> bool:
                    return all(peer.rules == root.RULES_VERSION for peer in peers.values())

                await until(all_support)
                for _ in range(2):
                    raised = await client.admin.raise_rules(admin_pb2.RaiseRulesRequest(version=2))
                    assert raised.rules_version == 2
                with pytest.raises(Rejected, match="the cluster uses version 2"):
                    await client.admin.raise_rules(admin_pb2.RaiseRulesRequest(version=1))
            engines = [member.replica._engine for member in members.members]
            await until(lambda: {engine.state.rules_version for engine in engines} == {2})

    run(scenario(), timeout=60)


@pytest.mark.usefixtures("supports_only_rules_1")
def test_older_build_stops_at_the_switch_and_advises_an_upgrade(run: Run):
    async def scenario() -> None:
        replica = await Replica(MemoryStore()).open()
        with pytest.raises(ReplicaFailed, match=r"uses rules version 2[^;]*; install the"):
            replica.engine.apply(3, entry_of(SwitchRules(2)))
        await replica.close()

    run(scenario())


@pytest.mark.usefixtures("supports_only_rules_1")
def test_older_build_refuses_an_event_store_with_newer_rules(
    run: Run, monkeypatch: pytest.MonkeyPatch
):
    async def scenario() -> None:
        store = MemoryStore()
        with monkeypatch.context() as patched:
            for module in (root, rules_version, dispatch):
                patched.setattr(module, "RULES_VERSION", root.GENESIS_RULES + 1)
            replica = await Replica(store).open()
            replica.engine.apply(3, entry_of(SwitchRules(2)))
            await replica.close()
        with pytest.raises(DataDirectoryError, match=r"uses rules version 2[^;]*; install the"):
            await Replica(store).open()

    run(scenario())


def test_undecodable_entry_advises_an_upgrade_instead_of_a_skip(run: Run):
    async def scenario() -> None:
        replica = await Replica(MemoryStore()).open()
        with pytest.raises(ReplicaFailed, match="cannot be read by this version") as failed:
            replica.engine.apply(
                3, b"\x96\x00\x01\xa1n\x90\x92\xc4\x01\xc8\x81\xcc\xc8\x91\x01\x90"
            )
        assert type(failed.value) is ReplicaFailed
        await replica.close()

    run(scenario())
