"""The engine applies each entry once, stores blocks in order and recovers its state."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.core.model.commands import Renew
from raftalloc.core.model.events import Ended, Granted
from raftalloc.errors import DataDirectoryError, ReplicaFailed
from tests.service.support.fakes import Replica, cpu_request, entry_of, node
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tests.conftest import Run


def fill(replica: Replica, indices: Sequence[int]) -> None:
    """Register a node at the first index, and allocate at each of the others."""
    for index in indices:
        command = node() if replica.engine.index == 0 else cpu_request(f"a{index}")
        replica.engine.apply(index, entry_of(command, at_ms=1_000 + index))


def stored_entries(store: MemoryStore) -> list[tuple[int, bytes]]:
    from raftalloc.core.codec.entries import decode_block

    return [(index, decode_block(data).entry) for index, data in store._blocks.items()]


@pytest.mark.parametrize("snapshot_entries", [1, 3, 7, 1000])
def test_recovery_restores_the_state(run: Run, snapshot_entries: int):
    store = MemoryStore()

    async def scenario() -> None:
        first = await Replica(store, snapshot_entries=snapshot_entries).open()
        fill(first, [3, 4, 5, 9, 10, 11, 20])
        before = first.engine.digests()
        await first.close()
        second = await Replica(store).open()
        assert second.engine.digests() == before
        assert second.engine.index == second.engine.stored_index == 20
        await second.close()
        assert bool(await store.snapshots()) == (snapshot_entries <= 20)

    run(scenario())


def test_stored_entries_are_not_applied_again(run: Run):
    store = MemoryStore()

    async def scenario() -> None:
        first = await Replica(store).open()
        fill(first, [3, 4, 5])
        await first.close()
        second = await Replica(store).open()
        before = second.engine.digests()
        results = [second.engine.apply(index, entry) for index, entry in stored_entries(store)]
        assert results == [None, None, None]
        assert second.engine.digests() == before
        assert second.applied == []
        fill(second, [6])
        await second.close()
        assert [index for index, _ in await store.read(0, 9)] == [3, 4, 5, 6]

    run(scenario())


def test_unstored_entries_are_applied_again_with_identical_bytes(run: Run):
    complete, truncated = MemoryStore(), MemoryStore()

    async def scenario() -> None:
        for store, indices in ((complete, [3, 4, 5, 6]), (truncated, [3, 4])):
            replica = await Replica(store).open()
            fill(replica, indices)
            await replica.close()
        replica = await Replica(truncated).open()
        for index, entry in stored_entries(complete):
            replica.engine.apply(index, entry)
        await replica.close()
        assert await truncated.read(0, 9) == await complete.read(0, 9)

    run(scenario())


def test_journal_that_differs_from_the_store_is_rejected(run: Run):
    store = MemoryStore()

    async def scenario() -> None:
        first = await Replica(store).open()
        fill(first, [3, 4, 5])
        await first.close()
        second = await Replica(store).open()
        with pytest.raises(DataDirectoryError, match=r"index 4: .* different entries"):
            second.engine.apply(4, entry_of(cpu_request("somebody else")))
        await second.close()

    run(scenario())


def test_journal_that_lacks_a_stored_entry_is_rejected(run: Run):
    store = MemoryStore()

    async def scenario() -> None:
        first = await Replica(store).open()
        fill(first, [3, 4, 5])
        await first.close()
        second = await Replica(store).open()
        entries = stored_entries(store)
        for index, entry in entries[:2]:
            second.engine.apply(index, entry)
        with pytest.raises(DataDirectoryError, match="index 5 is in the event store"):
            second.engine.apply(6, entry_of(cpu_request()))
        await second.close()

    run(scenario())


@pytest.mark.parametrize("damage", ["flip", "remove"])
def test_error_names_a_damaged_or_missing_block(run: Run, damage: str):
    store = MemoryStore()

    async def scenario() -> None:
        first = await Replica(store).open()
        fill(first, [3, 4, 5, 6])
        await first.close()
        if damage == "flip":
            block = store._blocks[5]
            store._blocks[5] = block[:40] + bytes([block[40] ^ 1]) + block[41:]
        else:
            store._indices.remove(5)
        with pytest.raises(DataDirectoryError, match=r"index [56]"):
            await Replica(store).open()

    run(scenario())


@pytest.mark.parametrize(
    ("change", "says"),
    [
        (lambda state, manifest: (state[:-1] + b"\xc0", manifest), "snapshot at index 5"),
        (lambda state, manifest: (b"rubbish", manifest), "cannot be read"),
        (lambda state, manifest: (state, b"rubbish"), "cannot be read"),
        (
            lambda state, manifest: (state, manifest.replace(b'"format": 1', b'"format": 9')),
            "format 9",
        ),
        (lambda state, manifest: (state, manifest.replace(b"tests", b"other")), "cluster 'other'"),
    ],
)
def test_mismatched_snapshot_is_rejected(run: Run, change, says: str):
    store = MemoryStore()

    async def scenario() -> None:
        first = await Replica(store).open()
        fill(first, [3, 4, 5])
        await first.engine.snapshot()
        await first.close()
        store._snapshots[5] = change(*store._snapshots[5])
        with pytest.raises(DataDirectoryError, match=says):
            await Replica(store).open()

    run(scenario())


def test_snapshot_returns_its_index_and_path(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        fill(replica, [3, 4])
        index, path, size = await replica.engine.snapshot()
        assert (index, path) == (4, "memory:4")
        assert size > 0
        assert replica.engine.snapshot_index == 4
        await replica.close()

    run(scenario())


def test_subscribers_receive_entries_in_order_until_they_unsubscribe(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        received: list[int] = []
        unsubscribe = replica.engine.subscribe(lambda decided: received.append(decided.index))
        fill(replica, [3, 4])
        unsubscribe()
        fill(replica, [5])
        assert received == [3, 4]
        await replica.close()

    run(scenario())


def test_a_subscriber_with_event_types_receives_only_entries_that_have_one(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        received: list[int] = []
        replica.engine.subscribe(lambda decided: received.append(decided.index), Ended, Granted)
        fill(replica, [3, 4])
        replica.engine.apply(5, entry_of(node(), at_ms=1_005))
        fill(replica, [6])
        assert received == [4, 6]
        await replica.close()

    run(scenario())


def test_a_later_subscriber_receives_entries_like_the_earlier_ones(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        fill(replica, [3, 4])
        received: list[int] = []
        unsubscribe = replica.engine.subscribe(lambda decided: received.append(decided.index))
        fill(replica, [5])
        unsubscribe()
        fill(replica, [6])
        assert received == [5]
        await replica.close()

    run(scenario())


def test_only_the_proposer_collects_granted_and_renewed_allocations(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        replica.engine.apply(3, entry_of(node()))
        local = replica.engine.apply(4, entry_of(cpu_request("mine", lease_ttl_ms=5_000, count=3)))
        remote = replica.engine.apply(5, entry_of(cpu_request("theirs"), proposer="r2"))
        assert local is not None
        assert remote is not None
        granted = local.granted[0]
        assert [item.agent_id for item in granted] == ["mine"] * 3
        assert len(remote.granted) == 0
        first = granted[0]
        renew = Renew(first.allocation_id, first.token, "mine")
        renewed = replica.engine.apply(6, entry_of(renew, at_ms=1_002_000))
        assert renewed is not None
        assert renewed.granted[0][0].expires_ms == first.expires_ms + 2_000
        await replica.close()

    run(scenario())


class FailingStore(MemoryStore):
    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        raise OSError("the disk is full")


def test_store_failure_stops_the_replica_and_fails_waiting_callers(run: Run):
    async def scenario() -> None:
        replica = await Replica(FailingStore()).open()
        fill(replica, [3])
        with pytest.raises(ReplicaFailed, match="the disk is full"):
            await replica.engine.wait_stored(3)
        assert [str(error) for error in replica.fatal] == ["the disk is full"]
        await replica.close()

    run(scenario())


class SlowStore(MemoryStore):
    def __init__(self) -> None:
        super().__init__()
        self.gate = asyncio.Event()

    async def append(self, index: int, block: bytes, keys: Sequence[str]) -> None:
        await self.gate.wait()
        await super().append(index, block, keys)


def test_slow_store_blocks_proposals_but_not_apply(run: Run):
    async def scenario() -> None:
        store = SlowStore()
        replica = await Replica(store).open()
        replica.engine._backlog_blocks = 2
        fill(replica, [3, 4, 5, 6])
        assert replica.engine.index == 6
        assert replica.engine.backlog == 4
        assert not replica.engine.has_capacity, "a full backlog must also stop followers"
        waiting = asyncio.create_task(replica.engine.wait_for_capacity())
        await asyncio.sleep(0.01)
        assert not waiting.done()
        store.gate.set()
        await waiting
        await replica.engine.wait_stored(6)
        assert replica.engine.backlog == 0
        await replica.close()

    run(scenario())
