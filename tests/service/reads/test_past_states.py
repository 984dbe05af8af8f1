"""Historical queries return the exact past state, or an error that names the retained range."""

import asyncio
from typing import TYPE_CHECKING

import pytest

from raftalloc.core.codec.entries import content_digest, decode_block, decode_state
from raftalloc.errors import Compacted, DataDirectoryError, InvalidRequest, Overloaded, Unavailable
from raftalloc.service.reads.past_states import WAITING_MAX, WORKERS_MAX, LogPosition
from raftalloc.service.reads.rewind import StateCursor
from tests.service.support.fakes import run_ready_tasks
from tests.service.support.logged_replicas import replica_after, simple_entries
from tests.service.support.past_states import MemorySnapshots, open_past_states, random_entries
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from tests.conftest import Run


@pytest.mark.slow
@pytest.mark.parametrize(("seed", "snapshot_entries"), [(1, 10_000), (2, 20), (3, 7)])
def test_past_state_matches_at_every_index(run: Run, seed: int, snapshot_entries: int):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(
            store, random_entries(seed), snapshot_entries=snapshot_entries
        )
        past, _ = open_past_states(replica, store)
        before = replica.engine.digests()
        order = sorted(digests, key=lambda index: (index * 37) % 41)
        for index in order:
            assert (await past.query(LogPosition(index), "digest")).decode() == digests[index]
        assert (await past.query(LogPosition(), "digest")).decode() == digests[max(digests)]
        assert replica.engine.digests() == before
        await past.close()
        await replica.close()

    run(scenario())


def test_position_between_entries_returns_the_earlier_state(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(store, simple_entries(6), gap=10)
        past, _ = open_past_states(replica, store)
        for index, expected in ((20, 20), (29, 20), (30, 30), (60, 60)):
            assert (await past.query(LogPosition(index), "digest")).decode() == digests[expected]
        for time_ms, expected in (
            (1_000_000, 10),
            (1_000_999, 10),
            (1_001_000, 20),
            (1_004_999, 50),
            (1_005_000, 60),
        ):
            result = await past.query(LogPosition(time_ms=time_ms), "digest")
            assert result.decode() == digests[expected], time_ms
        await past.close()
        await replica.close()

    run(scenario())


def test_future_position_is_rejected(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(3))
        past, spawn = open_past_states(replica, store)
        with pytest.raises(Unavailable):  # A replica that is starting does not know the time yet.
            await past.query(LogPosition(time_ms=1_002_001), "digest")
        replica.cluster_clock.synchronize(replica.engine.now_ms)
        for at, field in (
            (LogPosition(4), "at_index"),
            (LogPosition(time_ms=1_002_001), "at_time_ms"),
        ):
            with pytest.raises(InvalidRequest) as raised:
                await past.query(at, "digest")
            assert raised.value.field == field
        assert spawn.children == []
        await replica.close()

    run(scenario())


def test_pruned_position_reports_the_lowest_retained_index(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(store, simple_entries(40), snapshot_entries=10)
        await store.remove_snapshot(10)
        await store.prune(15)
        past, _ = open_past_states(replica, store)
        lowest = min(each for each in await store.snapshots() if each >= 14)
        for at in (
            LogPosition(1),
            LogPosition(5),
            LogPosition(13),
            LogPosition(time_ms=1_000_500),
            LogPosition(time_ms=5),
        ):
            with pytest.raises(Compacted) as raised:
                await past.query(at, "digest")
            assert raised.value.lowest_index == lowest
            assert await past.query(LogPosition(time_ms=raised.value.kept_from_ms), "digest")
        for index in range(lowest, 41):
            assert (await past.query(LogPosition(index), "digest")).decode() == digests[index]
        await past.close()
        await replica.close()

    run(scenario())


def test_missing_blocks_after_a_snapshot_are_reported_as_compacted(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(store, simple_entries(45), snapshot_entries=10)
        assert 30 in await store.snapshots()
        await store.prune(36)  # As if event repair had not fetched these blocks yet.
        past, _ = open_past_states(replica, store)
        assert (await past.query(LogPosition(30), "digest")).decode() == digests[30]
        for index in (31, 34, 37, 39):
            with pytest.raises(Compacted) as raised:
                await past.query(LogPosition(index), "digest")
            assert raised.value.lowest_index == 40
        assert (await past.query(LogPosition(41), "digest")).decode() == digests[41]
        await past.close()
        await replica.close()

    run(scenario())


def test_damaged_store_raises_an_error(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(9))
        del store._blocks[5]
        store._indices.remove(5)
        past, _ = open_past_states(replica, store)
        with pytest.raises(DataDirectoryError, match="blocks are missing before index 6"):
            await past.query(LogPosition(8), "digest")
        await past.close()
        await replica.close()

    run(scenario())


def test_worker_continues_from_its_current_index(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(30))
        past, spawn = open_past_states(replica, store)
        for index in (10, 10, 12, 30):
            await past.query(LogPosition(index), "digest")
        expected = ["rewind", "fold", "digest", "digest", *["rewind", "fold", "digest"] * 2]
        assert spawn.frames == expected
        assert len(spawn.children) == 1
        await past.close()
        assert spawn.children[0].is_dead
        await replica.close()

    run(scenario())


def test_workers_and_waiting_callers_are_limited(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(store, simple_entries(5))
        past, spawn = open_past_states(replica, store)
        spawn.silent = True
        calls = [
            asyncio.create_task(past.query(LogPosition(3), "digest"))
            for _ in range(WORKERS_MAX + WAITING_MAX)
        ]
        await run_ready_tasks()
        with pytest.raises(Overloaded):
            await past.query(LogPosition(3), "digest")
        assert len(spawn.children) == WORKERS_MAX
        spawn.silent = False
        for child in spawn.children:
            await child.kill()
        found = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(each) for each in found[:WORKERS_MAX]] == [Unavailable] * WORKERS_MAX
        assert found[WORKERS_MAX:] == [digests[3].encode()] * WAITING_MAX
        await past.close()
        await replica.close()

    run(scenario())


def test_timed_out_worker_is_killed_and_replaced(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(store, simple_entries(5))
        past, spawn = open_past_states(replica, store, seconds_max=5.0)
        spawn.silent = True
        call = asyncio.create_task(past.query(LogPosition(3), "digest"))
        await run_ready_tasks()
        await replica.clock.advance(5.1)
        with pytest.raises(Unavailable, match="longer than 5 s"):
            await call
        assert spawn.children[0].is_dead
        spawn.silent = False
        assert (await past.query(LogPosition(3), "digest")).decode() == digests[3]
        await past.close()
        await replica.close()

    run(scenario())


def test_time_before_the_base_state_is_compacted(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(store, simple_entries(25), snapshot_entries=10)
        await store.prune(11)
        past, _ = open_past_states(replica, store)
        assert (await past.query(LogPosition(time_ms=1_009_000), "digest")).decode() == digests[10]
        with pytest.raises(Compacted) as raised:
            await past.query(LogPosition(time_ms=1_008_999), "digest")
        assert raised.value.lowest_index == 10
        assert raised.value.kept_from_ms == 1_010_000
        await past.close()
        await replica.close()

    run(scenario())


def test_long_replay_pauses_and_a_retry_continues_it(run: Run, monkeypatch: pytest.MonkeyPatch):
    async def scenario() -> None:
        store = MemoryStore()
        replica, digests = await replica_after(store, simple_entries(9))
        past, spawn = open_past_states(replica, store)
        for reached in (3, 6):
            with pytest.raises(Unavailable, match=f"has reached index {reached}"):
                await past.query(LogPosition(9), "digest")
        assert (await past.query(LogPosition(9), "digest")).decode() == digests[9]
        assert spawn.frames.count("fold") == 3
        await past.close()
        await replica.close()

    monkeypatch.setattr("raftalloc.service.reads.past_states.PAGE_BLOCKS", 3)
    monkeypatch.setattr("raftalloc.service.reads.past_states.REPLAY_SHARE", -1)
    run(scenario())


def test_next_caller_reuses_the_work_of_a_cancelled_query(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(5))
        past, spawn = open_past_states(replica, store)
        call = asyncio.create_task(past.query(LogPosition(3), "digest"))
        await asyncio.sleep(0)
        call.cancel()
        await run_ready_tasks()
        assert spawn.frames == ["rewind", "fold", "digest"]
        await past.query(LogPosition(3), "digest")
        assert spawn.frames[3:] == ["digest"]
        await past.close()
        await replica.close()

    run(scenario())


def test_query_that_fails_after_its_caller_left_logs_no_traceback(run: Run, monkeypatch, caplog):
    async def scenario() -> None:
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(5))
        past, _ = open_past_states(replica, store)
        has_started, may_read = asyncio.Event(), asyncio.Event()
        read = store.read

        async def read_later(*arguments):
            has_started.set()
            await may_read.wait()
            return await read(*arguments)

        monkeypatch.setattr(store, "read", read_later)
        call = asyncio.create_task(past.query(LogPosition(3), "digest"))
        await has_started.wait()
        call.cancel()
        closing = asyncio.create_task(past.close())
        await run_ready_tasks()
        may_read.set()
        await closing
        await replica.close()

    run(scenario())
    assert [record for record in caplog.records if record.exc_info] == []


def test_idle_worker_is_stopped(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(5))
        past, spawn = open_past_states(replica, store, idle_seconds=10.0)
        await past.query(LogPosition(3), "digest")
        await replica.clock.advance(9.0)
        await past.query(LogPosition(3), "digest")
        await replica.clock.advance(9.0)
        assert not spawn.children[0].is_dead
        await replica.clock.advance(2.0)
        assert spawn.children[0].is_dead
        await past.query(LogPosition(3), "digest")
        assert len(spawn.children) == 2
        await past.close()
        await replica.close()

    run(scenario())


def test_random_workload_stores_one_block_per_entry(run: Run):
    """The other tests rely on this."""

    async def scenario() -> None:
        store = MemoryStore()
        entries = random_entries(1)
        replica, digests = await replica_after(store, entries)
        blocks = [decode_block(data) for _, data in await store.read(1, 10_000)]
        assert [block.entry for block in blocks] == entries
        assert len(digests) == len(entries) > 30
        await replica.close()

    run(scenario())


def test_snapshot_with_a_flipped_bit_is_rejected(run: Run):
    """The manifest's digest must catch damage that still decodes."""

    async def scenario() -> None:
        store = MemoryStore()
        replica, _ = await replica_after(store, simple_entries(8))
        index, _, _ = await replica.engine.snapshot()
        state, manifest = store._snapshots[index]
        decoded = 0
        for at in range(0, len(state), 1 + len(state) // 64):
            damaged = bytearray(state)
            damaged[at] ^= 1
            store._snapshots[index] = (bytes(damaged), manifest)
            decoded += is_state(bytes(damaged))
            cursor = StateCursor(MemorySnapshots(store))
            with pytest.raises(DataDirectoryError, match=f"the snapshot at index {index} cannot"):
                cursor.rewind(index)
            assert cursor.state.index == 0, "the damaged state must not be loaded"
        assert decoded, "some damaged snapshots should decode"
        store._snapshots[index] = (state, manifest)
        assert StateCursor(MemorySnapshots(store)).rewind(index) == index
        await replica.close()

    run(scenario())


def is_state(data: bytes) -> bool:
    """Return whether the bytes decode as a state."""
    try:
        decode_state(data)
    except ValueError, KeyError, TypeError:
        return False
    return True


def test_the_present_is_copied_to_a_worker_that_is_far_behind_and_replayed_otherwise(run):
    async def scenario():
        store = MemoryStore()
        entries = simple_entries(60)
        replica, digests = await replica_after(store, entries[:5])
        engine = replica.engine
        past, spawn = open_past_states(replica, store)

        async def frames_after(count):
            for entry in entries[engine.index : engine.index + count]:
                engine.apply(engine.index + 1, entry)
            spawn.frames.clear()
            digest = await past.query(LogPosition(), "digest")
            assert digest.decode() == content_digest(engine.state)
            return spawn.frames[:-1]

        assert await frames_after(0) == ["receive", "load"]
        assert await frames_after(0) == []
        assert await frames_after(50) == ["receive", "load"]
        assert await frames_after(1) == ["rewind", "fold"]
        assert (await past.query(LogPosition(3), "digest")).decode() == digests[3]
        assert await frames_after(0) == ["receive", "load"]
        await past.close()
        await replica.close()

    run(scenario())
