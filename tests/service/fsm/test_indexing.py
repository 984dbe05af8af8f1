"""The index keys under which events are stored."""

import dataclasses
from typing import get_args

import numpy as np

from raftalloc.core.encoding.blocks import MixedRecords
from raftalloc.core.encoding.results import EVENTS, EventColumns
from raftalloc.core.model import events
from raftalloc.core.model.events import (
    EventRecord,
    Granted,
    NodeStateChanged,
    Refused,
    Renewed,
    Resized,
)
from raftalloc.service.fsm.indexing import build_index_keys, event_attributes, find_allocation
from tools.support.memory_store import MemoryStore

GRANTED = Granted(
    allocation_id=7,
    request_id=5,
    agent_id="a",
    agent_type="t",
    workflow_id="w",
    principal="p",
    priority=2,
    demand=(("cpu", 1),),
    node_id="n",
    suppliers=("n",),
    devices=(),
    token=1,
    expires_ms=0,
    ends_ms=0,
    lease_ttl_ms=0,
    reservation_id=0,
    waited_ms=0,
)


def test_an_allocation_is_found_by_its_ids_its_agent_and_its_workflow():
    assert build_index_keys([EventRecord(GRANTED, 0)]) == [
        "agent/a",
        "allocation/5",
        "allocation/7",
        "workflow/w",
    ]


def test_node_is_indexed_by_its_own_changes_but_not_by_grants():
    keys = build_index_keys([EventRecord(NodeStateChanged("n", events.LOST), 0)])
    assert keys == ["audit", "node/n"]


def test_keys_are_unique():
    second = dataclasses.replace(GRANTED, allocation_id=8)
    assert build_index_keys([EventRecord(GRANTED, 0), EventRecord(second, 0)]).count("agent/a") == 1


def granted(allocation_id: int) -> EventRecord:
    return EventRecord(
        dataclasses.replace(GRANTED, allocation_id=allocation_id, request_id=allocation_id), 0
    )


def test_allocation_is_found_in_every_block_that_mentions_it(run):
    """Some blocks index it by its own ID, and others by a range of IDs."""
    run(scenario())


async def scenario() -> None:
    store = MemoryStore()
    blocks = [range(500, 1500), range(1000, 1010), range(1010, 1100, 7), range(990, 1040), [1005]]
    for index, numbers in enumerate(blocks, 1):
        await store.append(index, b"", build_index_keys([granted(number) for number in numbers]))
    for number in (500, 767, 768, 1005, 1010, 1023, 1024, 1499):
        holding = [index for index, numbers in enumerate(blocks, 1) if number in numbers]
        found = [index for index, _ in await find_allocation(store, number, 1 << 62, 9)]
        assert found == sorted(found, reverse=True)
        assert set(holding) <= set(found)
    assert [index for index, _ in await find_allocation(store, 1005, 5, 2)] == [4, 2]


def test_a_batch_of_thousands_has_few_keys():
    keys = build_index_keys([granted(number) for number in range(10_000, 12_000)])
    assert len(keys) < 20


def test_resize_is_found_without_reading_renewals():
    resized = Resized(7, (("cpu", 2),), ("n",), (), agent_id="a", workflow_id="", node_id="n")
    records = [EventRecord(Renewed(7, 1, 2), 0), EventRecord(resized, 0)]
    rows = MixedRecords.from_records(EVENTS, [item.event for item in records])
    expected = ["agent/a", "allocation/7", "resized/7"]
    assert build_index_keys(records) == expected
    assert build_index_keys(EventColumns(rows, np.zeros(2, np.int64))) == expected
    assert build_index_keys(records[:1]) == ["allocation/7"]


def test_rejection_is_indexed_by_its_caller():
    rejection = Refused("NO_CAPACITY", "", "cpu", (), agent_id="a", workflow_id="")
    assert build_index_keys([EventRecord(rejection, 0)]) == ["agent/a"]


def test_every_event_type_has_a_subject():
    for event_type in get_args(events.Event):
        example = object.__new__(event_type)
        for field in dataclasses.fields(event_type):
            object.__setattr__(example, field.name, 3 if field.type is int else "x")
        found = event_attributes(example)
        assert found.type == event_type.__name__
        has_subject = {"allocation_id", "request_id", "reservation_id", "session"} & {
            field.name for field in dataclasses.fields(event_type)
        }
        assert found.subject == (3 if has_subject else 0)
