"""Recovery decides stored batches again for speed, but the stored events are authoritative."""

from dataclasses import replace
from typing import TYPE_CHECKING
from unittest.mock import Mock

import pytest

from raftalloc.core import machine
from raftalloc.core.codec.entries import decode_block, encode_block
from raftalloc.core.fastpath import kernel
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.model.commands import Release, Tick
from raftalloc.errors import DataDirectoryError
from raftalloc.service.fsm import replay
from tests.core.support.replicas import use_kernel
from tests.service.support.fakes import Replica, cpu_request, entry_of, node, run_ready_tasks
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.core.model.commands import Entry
    from raftalloc.core.model.events import EventRecord
    from raftalloc.core.state.root import State
    from tests.conftest import Run

BATCH_SIZE, RELEASED = 40, 34
SKIPPED, LAST = 14, 15


@pytest.fixture(autouse=True)
def batches() -> Iterator[None]:
    with use_kernel():
        yield


async def fill(store: MemoryStore) -> tuple[int, str, str]:
    """Apply batches of grants, expiries and releases, and skip one batch."""
    replica = await Replica(store, snapshot_entries=8).open()
    engine = replica.engine
    engine.apply(3, entry_of(node(cpu=1000)))
    engine.apply(4, entry_of(cpu_request("alone"), at_ms=2_000_000))
    for grants, releases in ((5, 6), (8, 9), (12, 13)):
        requests = [
            cpu_request(f"a{at % 7}", duration_ms=2_000 * (at % 2)) for at in range(BATCH_SIZE)
        ]
        decided = engine.apply(grants, entry_of(*requests, at_ms=2_000_000 + 1_000 * grants))
        assert decided is not None
        held = [(outcome.subject, outcome.token) for outcome in decided.outcomes[:RELEASED]]
        released = [
            Release(subject_id, token, f"a{at % 7}") for at, (subject_id, token) in enumerate(held)
        ]
        engine.apply(releases, entry_of(*released, at_ms=2_000_001 + 1_000 * grants))
    engine.skip(SKIPPED, entry_of(*(cpu_request() for _ in range(BATCH_SIZE)), at_ms=2_020_000))
    engine.apply(LAST, entry_of(cpu_request("alone"), at_ms=2_030_000))
    before = engine.digests()
    await replica.close()
    return before


class ReplaySpy:
    """Records which entries are decided or folded, and drops an event from entry `altered_index`."""

    def __init__(self, patch: pytest.MonkeyPatch, altered_index: int = 0) -> None:
        self.decided: list[int] = []
        self.folded: list[int] = []
        apply, fold = machine.apply, machine.fold

        def spy_apply(state: State, entry: Entry, index: int) -> machine.ApplyResult:
            self.decided.append(index)
            applied = apply(state, entry, index)
            if index != altered_index:
                return applied
            return machine.ApplyResult(applied.events[:-1], applied.outcomes)

        def spy_fold(
            state: State, records: Sequence[EventRecord], *, index: int, at_ms: int
        ) -> None:
            self.folded.append(index)
            fold(state, records, index=index, at_ms=at_ms)

        patch.setattr(machine, "apply", spy_apply)
        patch.setattr(machine, "fold", spy_fold)


def test_recovery_decides_batches_and_folds_other_entries(
    run: Run, monkeypatch: pytest.MonkeyPatch
):
    async def scenario() -> None:
        store = MemoryStore()
        before = await fill(store)
        spy = ReplaySpy(monkeypatch)
        recovered = await Replica(store).open()
        assert recovered.engine.digests() == before
        assert spy.decided == [9, 12, 13], "only the batches after the snapshot at index 8"
        assert spy.folded == [SKIPPED, LAST]
        await recovered.close()

    run(scenario())


def test_stored_events_win_over_a_different_decision(run: Run, monkeypatch: pytest.MonkeyPatch):
    async def scenario() -> None:
        store = MemoryStore()
        before = await fill(store)
        spy = ReplaySpy(monkeypatch, altered_index=12)
        recovered = await Replica(store).open()
        assert recovered.engine.digests() == before
        assert spy.decided == [9, 12]
        assert spy.folded == [9, 12, 13, SKIPPED, LAST]
        await recovered.close()

    run(scenario())


@pytest.mark.parametrize("part", ["entry", "events"])
def test_error_names_a_damaged_batch(run: Run, part: str):
    async def scenario() -> None:
        store = MemoryStore()
        await fill(store)
        block = decode_block(store._blocks[9])
        data = getattr(block, part)
        damaged = data[:-1] + bytes([data[-1] ^ 1])
        store._blocks[9] = encode_block(replace(block, **{part: damaged}))
        with pytest.raises(DataDirectoryError, match="index 9: the hash chain is broken"):
            await Replica(store).open()

    run(scenario())


class LazyKernel:
    """A kernel that starts unloaded, and records the number of blocks folded before each load."""

    def __init__(self, patch: pytest.MonkeyPatch, spy: ReplaySpy) -> None:
        self.after: list[int] = []

        def load() -> bool:
            if KERNEL.run is None:
                self.after.append(len(spy.folded))
                KERNEL.run = kernel.run
            return True

        patch.setattr(KERNEL, "run", None)
        patch.setattr(KERNEL, "load", load)


def test_kernel_is_loaded_only_for_many_batches(run: Run, monkeypatch: pytest.MonkeyPatch):
    async def scenario() -> None:
        store = MemoryStore()
        before = await fill(store)
        spy = ReplaySpy(monkeypatch)
        kernel = LazyKernel(monkeypatch, spy)
        monkeypatch.setattr(replay, "KERNEL_LOAD_COMMANDS", BATCH_SIZE + 1)
        recovered = await Replica(store).open()
        assert recovered.engine.digests() == before
        assert kernel.after == [1], "the first batch must not load it"
        assert spy.decided == [12, 13]
        await recovered.close()

    run(scenario())


@pytest.mark.parametrize("error", [RuntimeError("no locator available"), EOFError()])
def test_recovery_survives_an_unusable_compiler_cache(
    run: Run, monkeypatch: pytest.MonkeyPatch, error: Exception
):
    async def scenario() -> None:
        store = MemoryStore()
        before = await fill(store)
        load = Mock(side_effect=error)
        monkeypatch.setattr(KERNEL, "run", None)
        monkeypatch.setattr(KERNEL, "load", load)
        monkeypatch.setattr(replay, "KERNEL_LOAD_COMMANDS", 1)
        recovered = await Replica(store).open()
        assert (recovered.engine.digests(), load.call_count) == (before, 1)
        await recovered.close()

    run(scenario())


@pytest.mark.parametrize("together", [1, BATCH_SIZE - 1, BATCH_SIZE])
def test_replica_with_many_recent_batches_expects_more(run: Run, monkeypatch, together: int):
    async def scenario() -> None:
        monkeypatch.setattr(replay, "KERNEL_LOAD_COMMANDS", BATCH_SIZE - 1)
        store = MemoryStore()
        replica = await Replica(store).open()
        assert not replica.engine.expects_batches
        replica.engine.apply(1, entry_of(*[cpu_request()] * together))
        replica.engine.apply(2, entry_of(cpu_request()))
        await replica.engine.snapshot()
        await replica.close()
        recovered = await Replica(store).open()
        assert recovered.engine.expects_batches == (together == BATCH_SIZE)
        await recovered.close()

    run(scenario())


@pytest.mark.parametrize(("together", "entries"), [(BATCH_SIZE, 4), (1, 2)])
def test_a_snapshot_is_written_before_a_restart_would_take_long(
    run: Run, monkeypatch: pytest.MonkeyPatch, together: int, entries: int
):
    async def scenario() -> None:
        monkeypatch.setattr(replay, "REPLAY_COST_MAX", 540)
        monkeypatch.setattr(replay, "ALLOCATIONS_PER_COST_UNIT", 1_000)
        store = MemoryStore()
        replica = await Replica(store).open()
        replica.engine.apply(1, entry_of(node(cpu=1000), cpu_request()))
        for index in range(2, entries + 1):
            replica.engine.apply(index, entry_of(*[cpu_request()] * together))
            await run_ready_tasks()
            assert not await store.snapshots()
        await replica.close()
        recovered = await Replica(store).open()
        recovered.engine.set_log_start(entries + 1)
        recovered.engine.apply(entries + 1, entry_of(*[cpu_request()] * together))
        await run_ready_tasks()
        assert await store.snapshots() == [entries + 1], (
            "folded entries must count towards the replay cost"
        )
        await recovered.close()

    with use_kernel():
        run(scenario())


@pytest.mark.parametrize(("tail", "snapshots", "decided"), [(850, [3], []), (10_000, [], [2, 3])])
def test_mass_expiry_is_replayed_as_a_batch(
    run: Run, monkeypatch: pytest.MonkeyPatch, tail: int, snapshots: list[int], decided: list[int]
):
    async def scenario() -> None:
        monkeypatch.setattr(replay, "REPLAY_COST_MAX", tail)
        store = MemoryStore()
        replica = await Replica(store).open()
        replica.engine.apply(1, entry_of(node(cpu=1000), cpu_request(), at_ms=1_000))
        replica.engine.apply(2, entry_of(*[cpu_request(duration_ms=2_000)] * 400, at_ms=2_000))
        replica.engine.apply(3, entry_of(Tick(), at_ms=9_000))
        before = replica.engine.digests()
        await replica.close()
        assert await store.snapshots() == snapshots
        spy = ReplaySpy(monkeypatch)
        recovered = await Replica(store).open()
        assert (recovered.engine.digests(), spy.decided) == (before, decided)
        await recovered.close()

    run(scenario())
