"""Raising the rules version needs the support of every replica, and stops builds that lack it."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.client.client import Client
from raftalloc.core.decide import rules_version
from raftalloc.core.evolve import dispatch
from raftalloc.core.model.commands import SwitchRules
from raftalloc.core.model.rules import PREVIOUS_RULES
from raftalloc.core.state import root
from raftalloc.errors import DataDirectoryError, ReplicaFailed
from tests.server.support.cluster import running_cluster
from tests.service.support.fakes import Replica, entry_of
from tools.support.memory_store import MemoryStore
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from tests.conftest import Run


@pytest.fixture
def supports_only_rules_1(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the state machine support only rules 1."""
    for module in (root, rules_version, dispatch):
        monkeypatch.setattr(module, "RULES_VERSION", root.GENESIS_RULES)


@pytest.mark.slow
def test_rules_rise_only_after_every_replica_reports_support(
    run: Run, tmp_path: Path, free_ports: Callable[[int], list[int]]
):
    async def scenario() -> None:
        async with running_cluster(tmp_path, free_ports, '[upgrade]\nrules = "hold"') as cluster:
            leader = await cluster.leader()
            upgraded, held = await cluster.followers()
            held_id = held.replica.replica_id
            for member in (leader, upgraded):
                member.replica._gossip.rules.local = root.RULES_VERSION
            support = leader.replica._gossip.rules
            await until(lambda: support.members_without(root.RULES_VERSION) == [held_id])
            async with Client([leader.address]) as client:
                status = await client.admin.status()
                assert (status.rules_version, status.rules_awaited) == (PREVIOUS_RULES, [held_id])

                held.replica._gossip.rules.local = root.RULES_VERSION
                engines = [member.replica._engine for member in cluster.members]
                await until(
                    lambda: {each.rules_version for each in engines} == {root.RULES_VERSION}
                )
                assert not (await client.admin.status()).rules_awaited

    run(scenario(), timeout=60)


@pytest.mark.usefixtures("supports_only_rules_1")
def test_older_build_stops_at_the_switch_and_advises_an_upgrade(run: Run):
    async def scenario() -> None:
        replica = await Replica(MemoryStore(), newest_rules=1).open()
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
