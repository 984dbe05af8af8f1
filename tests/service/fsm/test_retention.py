"""Retention of events by age and size."""

from itertools import pairwise
from typing import TYPE_CHECKING

import pytest

from raftalloc.config.options import Storage
from raftalloc.core.codec import entries
from raftalloc.core.model.quotas.calendars import DAY_MS
from raftalloc.service.fsm import thinning
from raftalloc.service.fsm.retention import Retention
from tests.service.support.fakes import Replica, cpu_request, entry_of, node
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from tests.conftest import Run


async def filled_replica(store: MemoryStore, *, snapshots: tuple[int, ...]) -> Replica:
    """Store entries at indexes 10, 20, ... 100, each at a time of its index in seconds."""
    replica = await Replica(store).open()
    for index in range(10, 101, 10):
        command = node() if index == 10 else cpu_request(f"a{index}")
        replica.engine.apply(index, entry_of(command, at_ms=index * 1_000))
        if index in snapshots:
            await replica.engine.snapshot()
    await replica.engine.wait_stored(100)
    return replica


async def stored_indexes(store: MemoryStore) -> list[int]:
    return [index for index, _ in await store.read(0, 100)]


@pytest.mark.parametrize(
    ("age_ms", "lowest"),
    [(0, 10), (1_000_000, 10), (70_000, 30), (70_001, 30), (69_999, 40), (20_000, 80), (1, 100)],
)
def test_old_blocks_are_pruned_unless_a_snapshot_needs_them(run: Run, age_ms: int, lowest: int):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await filled_replica(store, snapshots=(80, 90, 100))
        before = replica.engine.digests()
        await Retention(store, age_ms_max=age_ms, bytes_max=0).prune(now_ms=100_000)
        assert await stored_indexes(store) == list(range(lowest, 101, 10))
        await replica.close()
        reopened = await Replica(store).open()
        assert reopened.engine.digests() == before
        await reopened.close()

    run(scenario())


def test_size_limit_prunes_the_oldest_blocks_first(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await filled_replica(store, snapshots=(90, 100))
        snapshot_bytes = sum(size for _, size in await store.snapshot_sizes())
        bytes_max = snapshot_bytes + await store.size() // 2
        await Retention(store, age_ms_max=0, bytes_max=bytes_max).prune(now_ms=100_000)
        assert 4 <= len(await stored_indexes(store)) <= 6
        assert max(await stored_indexes(store)) == 100
        await replica.close()

    run(scenario())


def test_newest_block_is_never_pruned(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await filled_replica(store, snapshots=(100,))
        await Retention(store, age_ms_max=1, bytes_max=1).prune(now_ms=10**9)
        assert await stored_indexes(store) == [100]
        await replica.close()
        await (await Replica(store).open()).close()

    run(scenario())


def test_without_a_snapshot_everything_is_kept(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await filled_replica(store, snapshots=())
        assert await Retention(store, age_ms_max=1, bytes_max=1).prune(now_ms=10**9) == 0
        assert len(await stored_indexes(store)) == 10
        await replica.close()

    run(scenario())


def test_engine_prunes_after_each_snapshot(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        retention = Retention(store, age_ms_max=5_000, bytes_max=0)
        replica = await Replica(store, retention=retention).open()
        for index in range(10, 101, 10):
            replica.engine.apply(index, entry_of(node(f"n{index}"), at_ms=index * 1_000))
            await replica.engine.snapshot()
        # The older of the two snapshots is at 90, so later blocks are kept.
        assert await stored_indexes(store) == [100]
        await replica.close()

    run(scenario())


def test_the_lowest_hold_limits_pruning_until_it_advances(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await filled_replica(store, snapshots=(90, 100))
        retention = Retention(store, age_ms_max=1, bytes_max=1)
        needed = {"archive": 0, "rollups": 60}
        for name in needed:
            retention.hold(name, lambda name=name: needed[name])
        assert await retention.prune(now_ms=10**9) == 0
        assert retention.held_entries == {"archive": 81, "rollups": 31}
        needed["archive"] = 101
        await retention.prune(now_ms=10**9)
        assert (await stored_indexes(store))[0] == 60
        assert retention.held_entries == {"archive": 0, "rollups": 31}
        await replica.close()

    run(scenario())


def test_blocks_wait_for_a_requested_base(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await filled_replica(store, snapshots=(20, 90, 100))
        retention = Retention(store, age_ms_max=45_000, bytes_max=0)
        requested: list[int] = []
        retention.request_base = lambda index: requested.append(index) is None
        await retention.prune(now_ms=100_000)
        assert requested == [50]
        assert (await stored_indexes(store))[0] == 30
        await store.save_snapshot(50, b"state", b"")
        await retention.prune(now_ms=100_000)
        assert (await stored_indexes(store))[0] == 60
        assert await store.snapshots() == [100, 90, 50]
        await replica.close()

    run(scenario())


async def run_steadily(retention: Retention, store: MemoryStore, state_bytes: int) -> None:
    """Write a block of 1 kB a second and a snapshot after every fifth. Check the base each time."""
    requested: list[int] = []
    retention.request_base = lambda index: requested.append(index) is None
    chain = entries.CHAIN_START
    for index in range(1, 3_001):
        chain = entries.next_chain(chain, index, bytes(1_000), b"")
        block = entries.Block(index, index * 1_000, bytes(1_000), b"", chain)
        await store.append(index, entries.encode_block(block), [])
        if index % 5 == 0:
            requested.append(index)
        while requested:
            await store.save_snapshot(requested.pop(), bytes(state_bytes), b"")
            await retention.prune(now_ms=index * 1_000)
        lowest, _ = await store.bounds()
        assert lowest == 1 or min(await store.snapshots()) == lowest - 1


@pytest.mark.parametrize("state_bytes", [2_000, 40_000, 200_000])
def test_snapshots_count_towards_the_size_limit(run: Run, state_bytes: int):
    store = MemoryStore()
    retention = Retention(store, age_ms_max=10**9, bytes_max=1_000_000)
    run(run_steadily(retention, store, state_bytes))
    assert run(retention.is_shortened_by_size(now_ms=3_000_000))
    assert 850_000 < retention.store_bytes <= 1_000_000


def test_default_keeps_old_events_and_reports_a_history_of_under_a_week(run: Run):
    store = MemoryStore()
    retention = Retention(store, age_ms_max=Storage().retention_days * DAY_MS, bytes_max=1_000_000)
    run(run_steadily(retention, store, state_bytes=2_000))
    assert run(retention.is_shortened_by_size(now_ms=6 * DAY_MS))
    assert not run(retention.is_shortened_by_size(now_ms=8 * DAY_MS))
    assert run(retention.prune(now_ms=25 * DAY_MS)) == 0


@pytest.mark.slow
def test_snapshots_stay_spread_over_the_retention_period(run: Run, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(thinning, "SNAPSHOTS_MAX", 32)
    store = MemoryStore()
    retention = Retention(store, age_ms_max=1_000_000, bytes_max=10**9)
    run(run_steadily(retention, store, state_bytes=100))
    snapshots = run(store.snapshots())
    assert len(snapshots) <= 32
    assert 1_000 <= 3_000 - snapshots[-1] <= 1_070
    assert max(newer - older for newer, older in pairwise(snapshots)) <= 100
    assert not run(retention.is_shortened_by_size(now_ms=3_000_000))
