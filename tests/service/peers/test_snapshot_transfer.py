"""Installing a peer's snapshot, and fetching the events that it covers."""

import asyncio
from contextlib import aclosing
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.core.codec import entries
from raftalloc.errors import Compacted, DataDirectoryError, Unavailable
from raftalloc.runtime.ports import RaftSnapshot
from raftalloc.service.peers.event_repair import EventRepair
from raftalloc.service.peers.snapshot_transfer import SnapshotTransfer
from raftalloc.service.watch.streams import WatchHub
from raftalloc.service.watch.subscriptions import EventFilter
from tests.service.support.fakes import CLUSTER, FakeClock, Replica, entry_of, node, run_ready_tasks
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftalloc.runtime.ports import EventStore
    from tests.conftest import Run

ANY = EventFilter()


class FakePeers:
    """One replica's connection to its peers. Messages arrive in the next loop iteration."""

    def __init__(self, name: str, peers_by_name: dict[str, FakePeers]) -> None:
        self.name, self._peers_by_name = name, peers_by_name
        self.leader_id = ""
        self.sent: list[dict[str, Any]] = []
        self.listeners: dict[str, Callable[[str, dict[str, Any]], None]] = {}
        peers_by_name[name] = self

    @property
    def peer_ids(self) -> tuple[str, ...]:
        return tuple(sorted(self._peers_by_name.keys() - {self.name}))

    def send_message(self, replica_id: str, message: dict[str, Any]) -> bool:
        self.sent.append(message)
        receiver = self._peers_by_name[replica_id].listeners[message["type"]]
        asyncio.get_running_loop().call_soon(receiver, self.name, message)
        return True

    def on_message(self, kind: str, callback: Callable[[str, dict[str, Any]], None]) -> None:
        self.listeners[kind] = callback


OPEN: list[Replica] = []


async def open_replica(store: EventStore | None = None, cluster_id: str = CLUSTER) -> Replica:
    """Open a replica that is closed when the scenario ends."""
    replica = await Replica(store, cluster_id=cluster_id).open()
    OPEN.append(replica)
    return replica


def run_scenario(run: Run, scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    async def run_and_close() -> None:
        try:
            await scenario()
        finally:
            while OPEN:
                await OPEN.pop().close()

    run(run_and_close())


def transfer_of(replica: Replica) -> SnapshotTransfer:
    return SnapshotTransfer(engine=replica.engine, store=replica.store, cluster_id=CLUSTER)


async def replica_with_entries(count: int, store: MemoryStore | None = None) -> Replica:
    """Return a replica that has applied entries 2, 4, 6 and so on."""
    replica = await open_replica(store)
    await apply_entries(replica, 2, count)
    return replica


async def apply_entries(replica: Replica, first: int, count: int) -> None:
    for index in range(first, first + 2 * count, 2):
        replica.engine.apply(index, entry_of(node(f"n{index}"), at_ms=1_000_000 + index))
    await replica.engine.wait_stored(replica.engine.index)


async def snapshot_of(replica: Replica) -> RaftSnapshot:
    snapshot = await transfer_of(replica).latest_snapshot(replica.engine.index)
    assert snapshot is not None
    return replace(snapshot, term=3, members=b"abc")


async def install_snapshot(replica: Replica, snapshot: RaftSnapshot) -> None:
    transfer = transfer_of(replica)
    await transfer.persist_snapshot(snapshot)
    transfer.restore_snapshot(snapshot)


def start_repairs(clock: FakeClock, *replicas: Replica) -> list[EventRepair]:
    """Start event repair on each replica, connected to the others."""
    peers_by_name: dict[str, FakePeers] = {}
    repairs = [
        EventRepair(engine=each.engine, peers=FakePeers(f"r{row}", peers_by_name), clock=clock)
        for row, each in enumerate(replicas)
    ]
    for repair in repairs:
        repair.start()
    return repairs


async def indices(replica: Replica) -> list[int]:
    return [index for index, _ in await replica.engine.history.read(0, 1000)]


def test_installed_snapshot_leads_to_equal_digests(run: Run):
    async def scenario() -> None:
        leader, follower = await replica_with_entries(20), await replica_with_entries(3)
        await install_snapshot(follower, await snapshot_of(leader))
        assert follower.engine.digests() == leader.engine.digests()
        for each in (leader, follower):
            await apply_entries(each, 42, 5)
        assert follower.engine.digests() == leader.engine.digests()
        reopened = await open_replica(follower.store)
        assert reopened.engine.digests() == leader.engine.digests()
        assert reopened.engine.installed_snapshot == RaftSnapshot(40, 3, b"abc", b"", b"")

    run_scenario(run, scenario)


def test_events_before_a_gap_are_hidden_until_it_is_filled(run: Run):
    async def scenario() -> None:
        leader, follower = await replica_with_entries(20), await replica_with_entries(3)
        assert await indices(follower) == [2, 4, 6]
        await install_snapshot(follower, await snapshot_of(leader))
        watches = WatchHub(engine=follower.engine, store=follower.engine.history, clock=FakeClock())
        assert await follower.engine.history.bounds() == (0, 0)
        with pytest.raises(Compacted) as raised:
            await watches.read(4, 10, ANY)
        assert raised.value.lowest_index == 41
        await apply_entries(follower, 42, 2)
        assert await indices(follower) == [42, 44]
        assert (await watches.read(0, 10, ANY)).lowest_index == 42
        reopened = await open_replica(follower.store)
        assert await indices(reopened) == [42, 44], "they must stay hidden after a restart"

    run_scenario(run, scenario)


def test_a_stream_is_ended_when_the_state_is_replaced(run: Run):
    async def scenario() -> None:
        leader, follower = await replica_with_entries(20), await replica_with_entries(3)
        watches = WatchHub(engine=follower.engine, store=follower.engine.history, clock=FakeClock())
        async with aclosing(watches.watch(1, ANY)) as stream:
            while (await anext(stream)).events:
                """Up to now."""
            following = asyncio.create_task(anext(stream))
            await run_ready_tasks()
            await install_snapshot(follower, await snapshot_of(leader))
            with pytest.raises(Unavailable, match="resume on another replica"):
                await following

    run_scenario(run, scenario)


def test_missing_events_are_fetched_from_another_replica_and_lead_to_the_snapshot(run: Run):
    async def scenario() -> None:
        leader, follower = await replica_with_entries(200), await replica_with_entries(3)
        peers_by_name: dict[str, FakePeers] = {}
        clock = FakeClock()
        giving, installing = (
            EventRepair(
                engine=each.engine,
                peers=FakePeers(name, peers_by_name),
                clock=clock,
                chunk_bytes=999,
            )
            for name, each in (("a", leader), ("b", follower))
        )
        await install_snapshot(follower, await snapshot_of(leader))
        for each in (giving, installing):
            each.start()
        while follower.engine.gaps.floor:
            await run_ready_tasks()
        assert await indices(follower) == await indices(leader)
        assert all(len(each["data"]) <= 999 for each in peers_by_name["a"].sent)
        for each in (giving, installing):
            await each.close()

    run_scenario(run, scenario)


def test_nothing_is_fetched_before_the_snapshot_is_on_the_disk(run: Run):
    """Otherwise a power loss could leave a state that is ahead of the replica's Raft log."""

    class SlowStore(MemoryStore):
        may_save = asyncio.Event()

        async def save_snapshot(self, index: int, state: bytes, manifest: bytes) -> tuple[str, int]:
            await self.may_save.wait()
            return await super().save_snapshot(index, state, manifest)

    async def scenario() -> None:
        leader, follower = (
            await replica_with_entries(50),
            await replica_with_entries(3, SlowStore()),
        )
        clock = FakeClock()
        repairs = start_repairs(clock, leader, follower)
        installing = asyncio.create_task(install_snapshot(follower, await snapshot_of(leader)))
        for _ in range(5):
            follower.engine.gaps.changed.set()  # As if an earlier gap were being filled.
            await clock.advance(0.5)
        assert (await follower.store.bounds())[1] == 6
        SlowStore.may_save.set()
        await installing
        for _ in range(5):
            await clock.advance(0.5)
        assert await indices(follower) == await indices(leader)
        for repair in repairs:
            await repair.close()

    run_scenario(run, scenario)


def test_repair_skips_events_that_all_peers_have_pruned(run: Run):
    async def scenario() -> None:
        leader, follower = await replica_with_entries(50), await replica_with_entries(3)
        assert isinstance(leader.store, MemoryStore)
        await install_snapshot(follower, await snapshot_of(leader))
        await leader.store.prune(60)
        clock = FakeClock()
        repairs = start_repairs(clock, leader, follower)
        for _ in range(20):
            await clock.advance(0.5)
        assert follower.engine.gaps.next_to_repair is None
        assert await indices(follower) == list(range(62, 101, 2)), (
            "block 60 has no predecessor to verify it"
        )
        for repair in repairs:
            await repair.close()

    run_scenario(run, scenario)


def test_gap_shared_by_all_replicas_is_abandoned(run: Run):
    """Otherwise they would wait for each other after the last replica with those events was removed."""

    async def scenario() -> None:
        removed, first, second = (
            await replica_with_entries(50),
            await replica_with_entries(3),
            await replica_with_entries(3),
        )
        snapshot = await snapshot_of(removed)
        for each in (first, second):
            await install_snapshot(each, snapshot)
        clock = FakeClock()
        repairs = start_repairs(clock, first, second)
        for _ in range(20):
            await clock.advance(0.5)
        for each in (first, second):
            assert each.engine.gaps.next_to_repair is None
            assert each.engine.gaps.floor == snapshot.index + 1
        for repair in repairs:
            await repair.close()

    run_scenario(run, scenario)


def test_block_altered_in_transit_is_discarded(run: Run):
    async def scenario() -> None:
        leader, follower = await replica_with_entries(20), await replica_with_entries(3)
        await install_snapshot(follower, await snapshot_of(leader))
        event_repair = EventRepair(
            engine=follower.engine, peers=FakePeers("b", {}), clock=FakeClock()
        )
        blocks = await leader.store.read(8, 5)
        other = entries.decode_block(blocks[2][1])
        blocks[2] = (blocks[2][0], entries.encode_block(replace(other, at_ms=1, events=b"")))
        gap = follower.engine.gaps.next_to_repair
        assert gap is not None
        assert await event_repair._store_blocks(gap, blocks)
        left = follower.engine.gaps.next_to_repair
        assert left is not None
        assert left.after == 10
        assert not await event_repair._store_blocks(left, [(12, b"rubbish")])

    run_scenario(run, scenario)


@pytest.mark.parametrize("spoiled", [False, True])
def test_crash_during_a_snapshot_install_keeps_the_previous_state(run: Run, spoiled: bool):
    """The snapshot was either not yet written, or has become unreadable."""

    async def scenario() -> None:
        leader, follower = await replica_with_entries(20), await replica_with_entries(3)
        before = follower.engine.digests()
        store = follower.store
        assert isinstance(store, MemoryStore)
        await follower.engine.snapshot()
        await transfer_of(follower).persist_snapshot(await snapshot_of(leader))
        del store._snapshots[40]
        if spoiled:
            # The replica had applied entries after the snapshot.
            await store.append(42, b"a block behind the gap", [])
        reopened = await open_replica(store)
        assert reopened.engine.digests() == before
        assert reopened.engine.installed_snapshot is None
        assert reopened.engine.gaps.floor == (41 if spoiled else 0)

    run_scenario(run, scenario)


def test_snapshot_of_another_cluster_is_rejected(run: Run):
    async def scenario() -> None:
        leader = await open_replica(cluster_id="another")
        await apply_entries(leader, 2, 5)
        snapshot = await SnapshotTransfer(
            engine=leader.engine, store=leader.store, cluster_id="another"
        ).latest_snapshot(0)
        assert snapshot is not None
        follower = await replica_with_entries(1)
        with pytest.raises(DataDirectoryError, match="belongs to cluster 'another'"):
            await transfer_of(follower).persist_snapshot(snapshot)

    run_scenario(run, scenario)


def test_log_is_compacted_only_after_the_snapshot_is_verified(run: Run):
    async def scenario() -> None:
        replica = await replica_with_entries(5)
        received: list[int] = []
        replica.engine.on_durable = received.append
        await replica.engine.snapshot()
        assert received == [10]
        assert isinstance(replica.store, MemoryStore)
        replica.engine.apply(12, entry_of(node("n12")))
        await replica.engine.wait_stored(12)
        await replica.store.append(12, replica.store._blocks[10], [])
        with pytest.raises(Exception, match="has stopped"):
            await replica.engine.snapshot()
        assert received == [10]
        assert "block at index 12 does not match" in str(replica.fatal[0])

    run_scenario(run, scenario)
