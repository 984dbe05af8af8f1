"""The size of a restore's index jump, and reads of a store that contains jumps."""

import asyncio
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftalloc.core.model.cluster.restores import (
    EPOCH_MS,
    ISSUED_PER_MS_MAX,
    JUMP_MIN,
    restore_index,
)
from raftalloc.raft.transport.tcp import TERM_DISTANCE_MAX
from raftalloc.service.fsm.restores import last_index_before, stored_ranges
from raftalloc.service.fsm.retention import Retention
from raftalloc.service.leader.id_pacer import IdPacer
from tests.service.support.fakes import FakeClock
from tools.support.memory_store import MemoryStore

YEAR_MS = 365 * 86_400_000


async def store_of(*ranges):
    store = MemoryStore()
    for indexes in ranges:
        for index in indexes:
            await store.append(index, b"x" * 100, [])
    return store


@given(st.integers(YEAR_MS, 30 * YEAR_MS), st.integers(1_000, YEAR_MS), st.integers(0, 10**9))
def test_restore_jumps_past_every_number_issued_since_an_earlier_restore(
    first_ms, later_ms, highest
):
    first = restore_index(highest, EPOCH_MS + first_ms)
    issued = first + ISSUED_PER_MS_MAX * later_ms
    slow_clock_ms = EPOCH_MS + first_ms + later_ms // 2 + 1
    assert issued < restore_index(highest, slow_clock_ms) < 2**53
    assert first - highest >= JUMP_MIN > TERM_DISTANCE_MAX


@pytest.mark.parametrize(
    ("counter", "per_entry", "seconds"),
    [("next_id", 10_000, 2.5), ("token", 4_000, 1.0), ("next_id", 100, 0.1)],
)
def test_a_leader_is_delayed_only_above_the_limit(run, counter, per_entry, seconds):
    class Clock(FakeClock):
        now = 0.0

        def monotonic(self):
            return self.now

        async def sleep(self, seconds):
            self.now += seconds

    async def scenario():
        clock, state = Clock(), SimpleNamespace(next_id=10**15, token=10**15)
        pacer = IdPacer(clock)
        for _ in range(1000):
            await pacer.wait(state)
            setattr(state, counter, getattr(state, counter) + per_entry)
            await clock.sleep(0.0001)
        assert clock.now == pytest.approx(seconds, abs=0.01)

    run(scenario())


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(JUMP_MIN, 10**14), st.integers(1, 5)), min_size=1, max_size=4)
)
def test_the_ranges_between_jumps_are_found(steps):
    ranges = [range(3, 9)]
    for jump, length in steps:
        ranges.append(range(ranges[-1][-1] + jump, ranges[-1][-1] + jump + length))

    async def scenario():
        store = await store_of(*ranges)
        assert await stored_ranges(store) == ranges
        before = [await last_index_before(store, each[0]) for each in ranges]
        assert before == [0, *(each[-1] for each in ranges[:-1])]

    asyncio.run(scenario())


def test_the_size_limit_counts_blocks_and_not_skipped_indexes(run):
    async def scenario():
        store = await store_of(range(1, 91), range(10**14, 10**14 + 10))
        await store.save_snapshot(10**14 + 9, b"", b"")
        await Retention(store, age_ms_max=0, bytes_max=await store.size() // 2).prune(now_ms=0)
        assert len(await store.read(0, 100)) == 47, "half of the blocks, less the tolerance"

    run(scenario())
