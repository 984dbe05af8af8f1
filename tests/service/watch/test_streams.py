"""The event log as a stream and in pages."""

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING

import pytest

from raftalloc.core.model.commands import Release
from raftalloc.core.model.events import Granted
from raftalloc.errors import Compacted, Overloaded, ReplicaFailed, Unavailable
from raftalloc.runtime.system import SystemClock
from raftalloc.service.watch.streams import WatchHub
from raftalloc.service.watch.subscriptions import EventFilter, FilterChange, Subscription
from raftalloc.telemetry.observers import ObserverGuard
from tests.service.support.fakes import Replica, cpu_request, node, run_ready_tasks
from tests.service.watch.support import ANY, Reader, SlowStore, watches_of
from tools.support.memory_store import MemoryStore

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.service.watch.subscriptions import LoggedEvent
    from tests.conftest import Run


def all_events(replica: Replica) -> list[tuple[int, int]]:
    return [
        (item.index, sequence) for item in replica.applied for sequence, _ in enumerate(item.events)
    ]


def positions(events: Sequence[LoggedEvent]) -> list[tuple[int, int]]:
    return [(match.index, match.sequence) for match in events]


def agents(events: Sequence[LoggedEvent]) -> list[str]:
    return [match.event.agent_id for match in events if isinstance(match.event, Granted)]


@pytest.mark.parametrize("watchers_start_after", [0, 1, 7, 50])
def test_stream_from_the_start_has_no_gaps_or_duplicates(
    run: Run, watchers_start_after: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("raftalloc.service.watch.streams.PAGE_ENTRIES", 3)
    monkeypatch.setattr("raftalloc.service.watch.streams.SUBSCRIBE_LAG_MAX", 5)

    async def scenario() -> None:
        replica = await Replica(SlowStore()).open()
        watches = watches_of(replica)
        await replica.submit(node())
        readers = []
        for number in range(100):
            if number % 20 == watchers_start_after % 20 and number >= watchers_start_after:
                readers.append(Reader(watches, from_index=1))
            await replica.submit(cpu_request(f"a{number}"))
            if number % 3 == 0:
                await asyncio.sleep(0.001)
        await replica.engine.wait_stored(replica.engine.index)
        for _ in range(500):
            if all(
                reader.events and reader.events[-1].index == replica.engine.index
                for reader in readers
            ):
                break
            await asyncio.sleep(0.01)
        for reader in readers:
            assert positions(reader.events) == all_events(replica)
            indices = [batch.index for batch in reader.batches]
            assert indices == sorted(indices)
            await reader.stop()
        assert readers
        assert watches.watchers == 0
        await replica.close()

    run(scenario())


def test_stream_resumes_after_the_last_received_index(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        await replica.submit(node())
        for number in range(10):
            await replica.submit(cpu_request(f"a{number}"))
        middle = replica.applied[5].index
        reader = Reader(watches, from_index=middle + 1)
        await run_ready_tasks()
        assert positions(reader.events) == [
            item for item in all_events(replica) if item[0] > middle
        ]
        await reader.stop()
        await replica.close()

    run(scenario())


def test_stream_from_now_has_only_new_events(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        await replica.submit(node(), cpu_request("before"))
        reader = Reader(watches, from_index=0)
        await run_ready_tasks()
        await replica.submit(cpu_request("after"))
        await run_ready_tasks()
        assert agents(reader.events) == ["after"]
        await reader.stop()
        await replica.close()

    run(scenario())


@pytest.mark.parametrize("from_index", [0, 1])
def test_filter_preserves_sequence_numbers(run: Run, from_index: int):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        readers = {
            "agent": Reader(watches, from_index, EventFilter(agent_id="b")),
            "workflow": Reader(watches, from_index, EventFilter(workflow_id="w2")),
            "types": Reader(watches, from_index, EventFilter(types=("Granted", "Ended"))),
            "both": Reader(watches, from_index, EventFilter(types=("Ended",), agent_id="a")),
        }
        await run_ready_tasks()
        result = await replica.submit(node(), cpu_request("a"), cpu_request("b", workflow_id="w2"))
        a = result.granted[1][0]
        await replica.submit(Release(a.allocation_id, a.token, "a"))
        readers["subject"] = Reader(watches, 1, EventFilter(subject=a.allocation_id))
        await run_ready_tasks()
        batches = {
            name: [type(match.event).__name__ for match in reader.events]
            for name, reader in readers.items()
        }
        assert batches["agent"] == batches["workflow"] == ["Granted"]
        assert batches["types"] == ["Granted", "Granted", "Ended"]
        assert batches["both"] == ["Ended"]
        assert batches["subject"] == ["Granted", "Ended"]
        assert readers["agent"].events[0].sequence > 0
        for reader in readers.values():
            await reader.stop()
        await replica.close()

    run(scenario())


@pytest.mark.parametrize(("entries_max", "events_max"), [(3, 1_000), (1_000, 3)])
def test_slow_reader_gets_its_buffered_events_and_then_an_error(
    run: Run, monkeypatch, entries_max, events_max
):
    monkeypatch.setattr("raftalloc.service.watch.subscriptions.BUFFERED_EVENTS_MAX", events_max)

    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica, buffer_entries=entries_max)
        await replica.submit(node())
        stream = watches.watch(0, ANY)
        first = await anext(stream)
        for number in range(10):
            await replica.submit(cpu_request(f"a{number}"))
        kept = await anext(stream)
        await replica.submit(cpu_request("later"))
        assert agents(kept.events) == ["a0", "a1", "a2"]
        assert kept.index > first.index
        with pytest.raises(Overloaded, match="too slowly"):
            await anext(stream)
        assert watches.watchers == 0
        resumed = Reader(watches, kept.index + 1)
        await run_ready_tasks()
        assert agents(resumed.events)[:2] == ["a3", "a4"]
        await resumed.stop()
        await replica.close()

    run(scenario())


def test_number_of_streams_is_limited(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica, watchers_max=1)
        reader = Reader(watches, 0)
        await run_ready_tasks()
        with pytest.raises(Overloaded, match="watchers has been reached"):
            await anext(watches.watch(0, ANY))
        await reader.stop()
        again = Reader(watches, 0)
        await run_ready_tasks()
        assert len(again.batches) == 1
        await again.stop()
        await replica.close()

    run(scenario())


def test_idle_stream_sends_keepalives_with_its_position(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        reader = Reader(watches, 0, EventFilter(agent_id="nobody"))
        await replica.submit(node())
        await replica.submit(cpu_request("a"))
        await replica.clock.advance(6, step=0.5)
        assert reader.events == []
        assert reader.batches[-1].index == replica.engine.index
        count = len(reader.batches)
        await replica.clock.advance(6, step=0.5)
        assert len(reader.batches) == count + 1
        await reader.stop()
        await replica.close()

    run(scenario())


def test_stream_without_matches_still_reports_its_position(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        reader = Reader(watches, 0, EventFilter(agent_id="nobody"))
        await replica.submit(node())
        for _ in range(16):
            await replica.submit(cpu_request("a"))
            await replica.clock.advance(0.5, step=0.5)
        assert reader.events == []
        # Entries kept arriving, so an idle timeout alone would never have fired.
        assert reader.batches[-1].index > replica.engine.index - 12
        assert len(reader.batches) <= 4
        await reader.stop()
        await replica.close()

    run(scenario())


def test_many_streams_get_the_first_batch_at_once_and_are_then_throttled(
    run: Run, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("raftalloc.service.watch.streams.UNTHROTTLED_WATCHERS", 1)
    monkeypatch.setattr(
        "raftalloc.service.watch.streams.MESSAGES_PER_SECOND_MAX", 2
    )  # One stream over the threshold gives a delay of 0.5 s.

    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        await replica.submit(node())
        busy, idle = (Reader(watches, 0, EventFilter(agent_id=each)) for each in ("busy", "calm"))
        await run_ready_tasks()
        for _ in range(8):
            await replica.submit(cpu_request("busy"))
            await replica.clock.advance(0.1, step=0.1)
        assert [len(batch.events) for batch in busy.batches] == [0, 1, 4], (
            "the other events must be delayed"
        )
        await replica.submit(cpu_request("calm"))
        await run_ready_tasks()
        assert agents(idle.events) == ["calm"]
        await replica.clock.advance(0.5, step=0.1)
        assert agents(busy.events) == ["busy"] * 8
        for reader in (busy, idle):
            await reader.stop()
        await replica.close()

    run(scenario())


def test_pruned_start_index_fails_at_once(run: Run):
    async def scenario() -> None:
        store = MemoryStore()
        replica = await Replica(store).open()
        watches = watches_of(replica)
        await replica.submit(node())
        for number in range(5):
            await replica.submit(cpu_request(f"a{number}"))
        await replica.engine.wait_stored(replica.engine.index)
        reader = Reader(watches, 1)
        await run_ready_tasks()
        assert len(reader.events) == len(all_events(replica)), "no event has been pruned yet"
        await reader.stop()
        lowest = store._indices[3]
        del store._indices[:3]
        with pytest.raises(Compacted) as raised:
            await anext(watches.watch(lowest - 1, ANY))
        assert raised.value.lowest_index == lowest
        with pytest.raises(Compacted):
            await watches.read(1, 10, ANY)
        page = await watches.read(0, 1, ANY)
        assert page.lowest_index == lowest
        assert {match.index for match in page.events} == {lowest}
        await replica.close()

    run(scenario())


def test_streams_end_when_the_replica_stops(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        reader = Reader(watches, 0)
        await run_ready_tasks()
        watches.close()
        assert isinstance(await reader.fails(), ReplicaFailed)
        with pytest.raises(ReplicaFailed):
            await anext(watches.watch(0, ANY))
        await replica.close()

    run(scenario())


@pytest.mark.parametrize("limit", [1, 3, 1000])
def test_pages_add_up_to_the_whole_log(run: Run, limit: int):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        await replica.submit(node())
        for number in range(7):
            await replica.submit(cpu_request(f"a{number}"))
        batches, position = [], 0
        while True:
            page = await watches.read(position, limit, ANY)
            batches += positions(page.events)
            position = page.next_index
            if position == page.head_index + 1:
                break
        assert batches == all_events(replica)
        last = await watches.read(position, limit, ANY)
        assert last.events == ()
        assert last.next_index == position
        await replica.close()

    run(scenario())


def test_a_page_ends_at_the_event_limit_and_carries_its_chain_digest(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        await replica.submit(node())
        chains = {replica.engine.index: replica.engine.chain}
        for number in range(5):
            await replica.submit(cpu_request(f"a{number}"))
            chains[replica.engine.index] = replica.engine.chain
        batches, position = [], min(chains)
        for index, chain in chains.items():
            page = await watches.read(position, 1000, ANY, events_max=1)
            assert (page.next_index, page.chain) == (index + 1, chain)
            assert page.at_ms == page.events[-1].at_ms
            batches += positions(page.events)
            position = page.next_index
        assert batches == positions((await watches.read(min(chains), 1000, ANY)).events)
        assert (await watches.read(position, 1000, ANY)).chain == b""
        await replica.close()

    run(scenario())


def test_the_store_of_an_empty_log_reads_as_an_empty_page(run: Run):
    async def scenario() -> None:
        replica = Replica()
        await replica.open()
        watches = WatchHub(engine=replica.engine, store=replica.store, clock=SystemClock())
        page = await watches.read(0, 10, ANY)
        assert (page.events, page.next_index, page.head_index) == ((), 1, 0)
        await replica.close()

    run(scenario())


def test_partly_delivered_entry_is_withheld_and_ends_the_stream(run, monkeypatch):
    deliver = Subscription.deliver

    def fail_second_filter(listener, index, events):
        if listener.event_filter.agent_id == "b":
            raise RuntimeError("injected")
        deliver(listener, index, events)

    async def scenario():
        replica, errors = await Replica().open(), []
        replica.engine.guard = ObserverGuard(escalate=errors.append)
        await replica.submit(node())
        filters = FilterChange([EventFilter(agent_id="a"), EventFilter(agent_id="b")])
        async with aclosing(watches_of(replica).watch_many(0, filters, None)) as stream:
            await anext(stream)
            await replica.submit(cpu_request("a"))
            last_complete = replica.engine.index
            await replica.submit(cpu_request("a"), cpu_request("b"))
            await replica.submit(cpu_request("a"))
            assert (await anext(stream)).index == last_complete
            with pytest.raises(Unavailable):
                await anext(stream)
        assert len(errors) == 1
        await replica.close()

    monkeypatch.setattr(Subscription, "deliver", fail_second_filter)
    run(scenario())


@pytest.mark.parametrize("entries", [100, 400])
def test_pruning_during_catch_up_ends_the_stream(run: Run, entries: int):
    async def scenario() -> None:
        replica = await Replica().open()
        for number in range(entries):
            await replica.submit(node(f"n{number}"))
        await replica.engine.wait_stored(replica.engine.index)
        async with aclosing(watches_of(replica).watch(1, ANY)) as stream:
            first = await anext(stream)
            await replica.store.prune(first.index + 10)
            with pytest.raises(Compacted) as raised:
                await anext(stream)
        assert raised.value.lowest_index == first.index + 10
        await replica.close()

    run(scenario())
