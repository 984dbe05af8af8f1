"""Snapshots are serialized in steps while entries continue to be applied."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.core.codec.entries import content_digest, encode_state
from raftalloc.errors import ReplicaFailed
from raftalloc.service.fsm.snapshotter import PAUSE_SECONDS_MAX, Pacing, Snapshotter
from tests.service.support.fakes import Replica, cpu_request, entry_of, node, run_ready_tasks
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from raftalloc.service.fsm.snapshotter import SerializedState
    from tests.conftest import Run

STEP_BY_STEP = Pacing(inline_rows_max=0, slice_seconds=0, pause_seconds=0.01)


def slow_down_snapshots(replica: Replica) -> Snapshotter:
    """Make every later snapshot take many steps."""
    snapshotter = Snapshotter(replica.clock, on_error=replica.engine.fail, pace=STEP_BY_STEP)
    replica.engine._snapshotter = snapshotter
    return snapshotter


def fill(replica: Replica, first: int, count: int) -> None:
    for index in range(first, first + count):
        command = node() if replica.engine.index == 0 else cpu_request(f"a{index}")
        replica.engine.apply(index, entry_of(command, at_ms=1_000 + index))


def test_incremental_snapshot_holds_the_state_at_its_index(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        slow_down_snapshots(replica)
        received: list[SerializedState] = []
        expected: list[tuple[int, bytes, str]] = []
        fill(replica, 3, 5)
        for index in (8, 9, 10):
            state = replica.engine.state
            expected.append((state.index, encode_state(state), content_digest(state)))
            replica.engine.serialize_state(received.append)
            await replica.clock.advance(0.5)
            assert len(received) < len(expected)
            fill(replica, index, 1)
        await replica.clock.advance(20)
        assert [(each.index, each.state, each.digest) for each in received] == expected
        await replica.close()

    run(scenario())


def test_requests_at_one_index_share_the_same_bytes(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        slow_down_snapshots(replica)
        fill(replica, 3, 5)
        received: list[SerializedState] = []
        replica.engine.serialize_state(received.append)
        replica.engine.serialize_state(received.append)
        await replica.clock.advance(10)
        assert len(received) == 2
        assert received[0] is received[1]
        await replica.close()

    run(scenario())


def test_close_finishes_a_snapshot_in_progress(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await Replica(store, snapshot_entries=6).open()
        slow_down_snapshots(replica)
        fill(replica, 3, 5)
        await run_ready_tasks()
        assert await store.snapshots() == []
        before = replica.engine.digests()
        await replica.close()
        assert await store.snapshots() == [6]
        reopened = await Replica(store).open()
        assert reopened.engine.digests() == before
        await reopened.close()

    run(scenario())


def test_replica_failure_reaches_callers_waiting_for_a_snapshot(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        slow_down_snapshots(replica)
        fill(replica, 3, 5)
        written = replica.engine._queue_snapshot()
        replica.engine.fail(OSError("the disk is full"))
        with pytest.raises(ReplicaFailed, match="the disk is full"):
            await written
        assert replica.engine.state.allocations.table._snapshots == []
        await replica.close()

    run(scenario())


@pytest.mark.parametrize(
    ("is_busy", "slice_seconds", "pause"),
    [(False, 1, 0.01), (True, 0.5, 2.5), (True, 600, PAUSE_SECONDS_MAX)],
    ids=["idle", "busy", "suspended process"],
)
def test_pauses_grow_with_the_slices_while_entries_are_applied(
    run: Run, is_busy, slice_seconds, pause
):
    async def scenario() -> None:
        replica = await Replica().open()
        snapshotter, started = slow_down_snapshots(replica), []
        run_slice = snapshotter._run_slice

        def run_long_slice() -> None:
            started.append(replica.clock.now)
            replica.clock.now += slice_seconds
            run_slice()

        snapshotter._run_slice = run_long_slice
        fill(replica, 3, 5)
        replica.engine.serialize_state(lambda _: None)
        fill(replica, 8, int(is_busy))
        await run_ready_tasks()
        await replica.clock.advance(pause + 0.01)
        assert started[1] - started[0] == pytest.approx(slice_seconds + pause, abs=0.02)
        await replica.close()

    run(scenario())
