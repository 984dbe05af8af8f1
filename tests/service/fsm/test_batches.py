"""Indexing, metrics and watches give the same results for fast-path and slow-path events."""

from typing import TYPE_CHECKING

import pytest

from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import EventColumns, count_by, filter_by_type
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import Entry
from raftalloc.core.model.events import Ended, Granted, Refused
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import Grants
from raftalloc.core.state.root import State
from raftalloc.service.fsm.engine import (
    NO_GRANTS,
    AppliedEntry,
    affected_ids,
    affected_ids_by_outcome,
)
from raftalloc.service.fsm.indexing import build_index_keys
from raftalloc.service.watch.subscriptions import (
    EventFilter,
    StreamBuffer,
    Subscription,
    SubscriptionIndex,
    filter_events,
)
from tests.core.support.replicas import use_kernel
from tests.core.support.walk import Walk
from tests.service.support.fakes import FakeClock
from tools.support.choices import SeededRandom

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.service.watch.subscriptions import LoggedEvent

pytestmark = pytest.mark.slow


def _live(state, ids):
    found = (views.allocation(state, each) for each in ids)
    return [each for each in found if each is not None]


@pytest.fixture(scope="module")
def result_pairs():
    """Return each entry's result on the slow path and on the fast path."""
    walk, rng = Walk(replicas=None), SeededRandom(8)
    walk.setup(rng)
    for _ in range(25):
        walk.simple_batch(rng)
        walk.change_allocation(rng)
    walk.flush()
    slow_state, fast_state, found = State.genesis(), State.genesis(), []
    for index, entry in enumerate(walk.harness.entries, 1):
        with use_kernel():
            columns = CommandColumns.from_envelopes(entry.envelopes) if entry.envelopes else ()
            batched = apply(fast_state, Entry(entry.at_ms, "r1", columns), index)
        slow_result = apply(slow_state, entry, index)
        affected = [
            *map(
                affected_ids,
                (envelope.command for envelope in entry.envelopes),
                slow_result.outcomes,
            )
        ]
        grants = Grants.capture(
            fast_state, affected_ids_by_outcome(entry.envelopes, batched.outcomes)
        )
        assert [*grants] == [tuple(_live(slow_state, ids)) for ids in affected]
        found.append((slow_result, batched))
    return found


def test_both_paths_produce_the_same_index_keys(result_pairs):
    assert any(isinstance(batched.events, EventColumns) for _, batched in result_pairs)
    for slow, batched in result_pairs:
        assert build_index_keys(batched.events) == build_index_keys(slow.events)


def test_both_paths_produce_the_same_metrics(result_pairs):
    for slow, batched in result_pairs:
        for event, name in ((Granted, "agent_type"), (Ended, "reason"), (Refused, "code")):
            assert count_by(batched.events, event, name) == count_by(slow.events, event, name)
        wanted = (Refused, Ended)
        assert [*filter_by_type(batched.events, *wanted)] == [*filter_by_type(slow.events, *wanted)]


class Subscriber(Subscription):
    """A subscriber that records every delivery."""

    def __init__(self, wanted: EventFilter) -> None:
        super().__init__(StreamBuffer(FakeClock(), 1), wanted)
        self.received: list[LoggedEvent] = []

    def deliver(self, index: int, events: Sequence[LoggedEvent]) -> None:
        assert events
        assert {logged.index for logged in events} == {index}
        self.received += events


def test_watchers_receive_exactly_their_matching_events_on_both_paths(result_pairs):
    granted = [
        item.event
        for slow, _ in result_pairs
        for item in slow.events
        if isinstance(item.event, Granted)
    ]
    agents = {event.agent_id for event in granted}
    workflows = {event.workflow_id for event in granted}
    wanted = [
        EventFilter(),
        *(EventFilter(agent_id=agent) for agent in sorted(agents)),
        *(
            EventFilter(workflow_id=workflow, types=("Ended", "Granted"))
            for workflow in sorted(workflows)
        ),
        *(EventFilter(subject=number, agent_id=min(agents)) for number in range(1, 200)),
        *(EventFilter(subject=number) for number in range(1, 200)),
        EventFilter(agent_id="nobody"),
        EventFilter(types=("Refused", "Ended")),
    ]
    for filters in (wanted, wanted[:1], wanted[1:3], wanted[-205:-2], wanted[-2:]):
        for part in range(2):
            subscriptions, subscribers = SubscriptionIndex(), [Subscriber(each) for each in filters]
            for subscriber in subscribers:
                subscriptions.add(subscriber)
            for index, applied in enumerate(result_pairs, 1):
                records = applied[part].events
                subscriptions.publish(AppliedEntry(index, 7, "r1", (), records, (), NO_GRANTS))
            for subscriber in subscribers:
                expected = [
                    logged
                    for index, (slow, _) in enumerate(result_pairs, 1)
                    for logged in filter_events(index, 7, slow.events, subscriber.event_filter)
                ]
                assert subscriber.received == expected
                subscriptions.remove(subscriber)
            assert not any(
                subscriptions.find_matches(index, 7, applied[part].events)
                for index, applied in enumerate(result_pairs, 1)
            )
    assert any(subscriber.received for subscriber in subscribers)
