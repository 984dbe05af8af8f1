"""The JSON detail of an event has all of its fields."""

import json
from dataclasses import fields

from raftalloc.core.machine import apply
from raftalloc.core.model.events import Ended, Event, Granted, NodeRegistered, QuotaSet
from raftalloc.core.state.root import State
from raftalloc.server.convert.events import detail_json
from tests.core.support.walk import Walk
from tools.support.choices import SeededRandom


def scalar_fields(event: Event) -> dict[str, object]:
    """Return the fields that JSON represents unchanged."""
    values = {each.name: getattr(event, each.name) for each in fields(event)}
    return {name: value for name, value in values.items() if isinstance(value, (int, str))}


def test_detail_has_every_field():
    walk, rng = Walk(replicas=None), SeededRandom(3)
    walk.setup(rng)
    for _ in range(25):
        walk.simple_batch(rng)
        walk.change_allocation(rng)
    walk.flush()
    state, kinds = State.genesis(), set()
    for index, entry in enumerate(walk.harness.entries, 1):
        for item in apply(state, entry, index).events:
            detail = json.loads(detail_json(item.event))
            assert list(detail) == [each.name for each in fields(item.event)]
            for name, value in scalar_fields(item.event).items():
                assert detail[name] == value
                assert type(detail[name]) is type(value)
            if isinstance(item.event, Granted):
                assert detail["demand"] == dict(item.event.demand)
                assert detail["suppliers"] == [*item.event.suppliers]
            kinds.add(type(item.event))
    assert {Granted, Ended, NodeRegistered, QuotaSet} <= kinds


def test_strings_are_escaped():
    event = Ended(1, *['%s"\\\n\u20ac'] * (len(fields(Ended)) - 1))
    assert json.loads(detail_json(event)) == {"allocation_id": 1, **scalar_fields(event)}
