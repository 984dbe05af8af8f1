"""A stream with many filters gives each the same events as a separate stream would."""

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, Any

import pytest

from raftalloc.core.model.commands import Release
from raftalloc.errors import InvalidRequest
from raftalloc.service.watch import subscriptions
from raftalloc.service.watch.subscriptions import EventFilter, FilterChange
from tests.marks import campaign, slow_after_first
from tests.service.support.fakes import Replica, cpu_request, node, run_ready_tasks
from tests.service.watch.support import Reader, SlowStore, watches_of
from tools.support.choices import SeededRandom
from tools.support.waiting import until

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterator

    from raftalloc.service.watch.streams import WatchBatch, WatchHub
    from raftalloc.service.watch.subscriptions import LoggedEvent
    from tests.conftest import Run

FILTERS = [
    EventFilter(),
    EventFilter(types=("Granted",)),
    EventFilter(types=("Granted", "Ended")),
    *(EventFilter(agent_id=f"a{row}") for row in range(4)),
    EventFilter(agent_id="a1", types=("Ended",)),
    EventFilter(workflow_id="w1"),
    EventFilter(workflow_id="w2", types=("Granted",)),
    EventFilter(agent_id="nobody"),
]


class MultiFilterReader:
    """Collects a stream with many filters. `events` is keyed by filter number."""

    def __init__(self, watches: WatchHub, from_index: int, *wanted: EventFilter) -> None:
        self.batches: list[WatchBatch] = []
        self.events: dict[int, list[LoggedEvent]] = {}
        self._changes: asyncio.Queue[FilterChange] = asyncio.Queue()
        stream = watches.watch_many(from_index, FilterChange(wanted), self._changed())
        self.task = asyncio.create_task(self._read(stream))

    def change(self, *added: EventFilter, dropped: tuple[int, ...] = ()) -> None:
        self._changes.put_nowait(FilterChange(added, dropped))

    async def _changed(self) -> AsyncIterator[FilterChange]:
        while True:
            yield await self._changes.get()

    async def _read(self, stream: AsyncGenerator[WatchBatch]) -> None:
        async with aclosing(stream) as batches:
            async for each in batches:
                self.batches.append(each)
                positions = [
                    (match.index, match.sequence) for match, _ in each.events_with_filters()
                ]
                assert positions == sorted(set(positions)), "events must be unique and in order"
                for match, numbers in each.events_with_filters():
                    assert numbers
                    for number in numbers:
                        assert number < each.filters
                        self.events.setdefault(number, []).append(match)

    async def stop(self) -> None:
        self.task.cancel()
        await asyncio.wait([self.task])


@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=2, long=6))))
@pytest.mark.parametrize("from_index", [0, 1])
def test_each_filter_receives_the_same_events_as_a_separate_stream(
    run: Run, seed: int, from_index: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("raftalloc.service.watch.streams.PAGE_ENTRIES", 3)
    monkeypatch.setattr("raftalloc.service.watch.streams.SUBSCRIBE_LAG_MAX", 5)
    monkeypatch.setattr("raftalloc.service.watch.subscriptions.EVENTS_MAX", 2)
    rng = SeededRandom(seed)

    async def scenario() -> None:
        replica = await Replica(SlowStore()).open()
        watches = watches_of(replica)
        held: list[Any] = []

        async def submit_commands(count: int) -> None:
            for _ in range(count):
                workflow = rng.choice(["w1", "w2"])
                commands: list[Any] = [
                    cpu_request(rng.choice(["a0", "a1", "a2", "a3"]), workflow_id=workflow)
                ]
                if rng.choice([True, False]) and held:
                    old = held.pop()
                    commands.append(Release(old.allocation_id, old.token, old.agent_id))
                held.extend((await replica.submit(*commands)).granted[0])
                await asyncio.sleep(rng.choice([0, 0, 0.002]))

        await replica.submit(node())
        await submit_commands(20)
        first = [rng.choice(FILTERS) for _ in range(4)]
        reader = MultiFilterReader(watches, from_index, *first)
        own = [Reader(watches, from_index, each) for each in first]
        await submit_commands(10)
        await until(lambda: reader.batches and all(each.batches for each in own))
        await replica.engine.wait_stored(replica.engine.index)
        for _ in range(4):
            later = rng.choice(FILTERS)
            reader.change(later)
            own.append(Reader(watches, 0, later))
            await until(lambda: reader.batches[-1].filters == len(own) and own[-1].batches)
            await submit_commands(5)
        await asyncio.sleep(0.1)
        await run_ready_tasks()
        assert [reader.events.get(row, []) for row in range(len(own))] == [
            each.events for each in own
        ]
        assert any(reader.events.values())
        await asyncio.gather(reader.stop(), *(each.stop() for each in own))
        assert watches.watchers == 0
        await replica.close()

    run(scenario())


def test_added_filter_starts_after_the_batch_that_acknowledges_it(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        changes: asyncio.Queue[FilterChange] = asyncio.Queue()

        async def changed() -> AsyncIterator[FilterChange]:
            while True:
                yield await changes.get()

        stream = watches_of(replica).watch_many(0, FilterChange([FILTERS[3]]), changed())
        async with aclosing(stream) as batches:
            assert (await anext(batches)).filters == 1
            await replica.submit(cpu_request("a0"))
            assert (await anext(batches)).events
            await replica.submit(cpu_request("a0"))
            before = replica.engine.index
            await replica.submit(cpu_request("a1"))  # No filter matches this yet.
            changes.put_nowait(FilterChange([FILTERS[4]]))
            await run_ready_tasks()
            acknowledged = await anext(batches)
            assert [match.index for match, _ in acknowledged.events_with_filters()] == [before]
            assert (acknowledged.index, acknowledged.filters) == (before + 1, 2)
        await replica.close()

    run(scenario())


def test_catch_up_without_matches_reports_its_position(run: Run, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("raftalloc.service.watch.streams.PAGE_ENTRIES", 3)
    monkeypatch.setattr("raftalloc.service.watch.streams.SUBSCRIBE_LAG_MAX", 5)

    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        for _ in range(12):
            await replica.submit(cpu_request("a0"))
        await replica.engine.wait_stored(replica.engine.index)
        reader = MultiFilterReader(
            watches_of(replica, keepalive_seconds=0), 1, EventFilter(agent_id="nobody")
        )
        await until(lambda: reader.batches and reader.batches[-1].index == replica.engine.index)
        assert reader.batches[0].index < replica.engine.index
        await reader.stop()
        await replica.close()

    run(scenario())


def test_removed_filter_receives_no_more_events(run: Run):
    async def scenario() -> None:
        replica = await Replica().open()
        await replica.submit(node())
        reader = MultiFilterReader(watches_of(replica), 0, FILTERS[3], FILTERS[4])
        await run_ready_tasks()
        await replica.submit(cpu_request("a0"), cpu_request("a1"))
        reader.change(FILTERS[3], dropped=(0,))
        await run_ready_tasks()
        await replica.submit(cpu_request("a0"), cpu_request("a1"))
        await run_ready_tasks()
        assert {number: len(events) for number, events in reader.events.items()} == {
            0: 1,
            1: 2,
            2: 1,
        }
        await reader.stop()
        await replica.close()

    run(scenario())


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (FilterChange(dropped=[1, 1]), r"dropped\[1\]: this stream has no filter number 1"),
        (FilterChange(dropped=[7]), r"dropped\[0\]: this stream has no filter number 7"),
        (FilterChange([EventFilter()] * 2), "added: exceeds the limit of 3 filters"),
    ],
)
def test_invalid_filter_change_ends_the_stream(
    run: Run, change: FilterChange, why: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(subscriptions, "FILTERS_MAX", 3)

    async def scenario() -> None:
        replica = await Replica().open()
        watches = watches_of(replica)
        reader = MultiFilterReader(watches, 0, FILTERS[3], FILTERS[4])
        await run_ready_tasks()
        reader.change(*change.added, dropped=tuple(change.dropped))
        with pytest.raises(InvalidRequest, match=why):
            await reader.task
        assert watches.watchers == 0
        await replica.close()

    run(scenario())
