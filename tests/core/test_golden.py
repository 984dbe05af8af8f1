"""Pin the bytes of every stored format.

Format 0 is frozen, so use `--rewrite` only after appending a record or field. The files in
`golden/older` never change.
"""

import dataclasses
from pathlib import Path
from typing import get_args

import msgpack
import pytest

from raftalloc.core.codec import entries
from raftalloc.core.invariants import check
from raftalloc.core.model import commands, events
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.core.model.events import EventRecord
from raftalloc.core.model.rules import RULES
from tests.core.support import specimens

GOLDEN = Path(__file__).parent / "golden"
ENCODERS = {
    "entry": lambda: entries.encode_entry(specimens.entry()),
    "events": lambda: entries.encode_events(specimens.event_records()),
    "block": lambda: entries.encode_block(specimens.block()),
    "state": lambda: entries.encode_state(specimens.state()),
    "adjusted": lambda: entries.encode_state(specimens.adjusted_state()),
    "throttled": lambda: entries.encode_state(specimens.throttled_state()),
    "pooled": lambda: entries.encode_state(specimens.pooled_state()),
}
RECORDS = {type(one).__name__: one for one in (*specimens.COMMANDS, *specimens.EVENTS)}


@pytest.mark.parametrize("name", ENCODERS)
def test_encoding_matches_the_golden_file(name, request):
    path = GOLDEN / f"{name}.bin"
    if request.config.getoption("--rewrite"):
        path.write_bytes(ENCODERS[name]())
    assert ENCODERS[name]() == path.read_bytes(), f"the encoding of {name} changed"


def test_golden_entry_decodes():
    entry = entries.decode_entry((GOLDEN / "entry.bin").read_bytes())
    assert entry == specimens.entry()


def test_golden_events_decode():
    records = entries.decode_events((GOLDEN / "events.bin").read_bytes())
    assert records == specimens.event_records()


def test_golden_block_decodes_with_a_valid_chain():
    block = entries.decode_block((GOLDEN / "block.bin").read_bytes())
    assert block == specimens.block()
    assert entries.next_chain(bytes(32), block.index, block.entry, block.events) == block.chain


def test_golden_state_round_trips():
    data = (GOLDEN / "state.bin").read_bytes()
    state = entries.decode_state(data)
    assert check(state) == []
    assert entries.encode_state(state) == data
    assert entries.content_digest(state) == entries.content_digest(specimens.state())


def test_golden_adjusted_state_decodes():
    state = entries.decode_state((GOLDEN / "adjusted.bin").read_bytes())
    assert check(state) == []
    row = state.quotas.row("team")
    assert (state.quotas.configured_values(row).limits, state.quotas.effective_limits(row)) == (
        {0: 4000},
        {0: 5000},
    )


def test_golden_throttled_state_round_trips():
    data = (GOLDEN / "throttled.bin").read_bytes()
    state = entries.decode_state(data)
    assert check(state) == []
    assert entries.encode_state(state) == data
    assert state.throttle.providers == specimens.throttled_state().throttle.providers
    assert state.fleet.throttled_by(state.fleet.row("n1")) == (("cpu", 80),)
    provider = state.throttle.providers["llm"]
    assert sorted(provider.limits) == ["", "agent:a_1", "allocation:1", "unreserved"]
    assert list(provider.pollers) == ["waiter"]
    assert provider.limits[""].leases
    assert provider.limits["agent:a_1"].retired
    assert provider.health.percent == 50


def test_golden_pooled_state_round_trips():
    data = (GOLDEN / "pooled.bin").read_bytes()
    state = entries.decode_state(data)
    assert check(state) == []
    assert entries.encode_state(state) == data
    assert (list(state.pools.evictions), list(state.pools.managed)) == (["n1"], ["secure-3"])
    assert list(state.reservations.idle_since_ms) == [4]
    assert state.templates.by_id[5].has_started
    assert state.templates.by_id[6].unbooked == {3_600_000: "NO_CAPACITY"}


@pytest.mark.parametrize("name", ["state-2", "adjusted-2"])
def test_state_from_an_older_build_round_trips(name):
    data = (GOLDEN / "older" / f"{name}.bin").read_bytes()
    assert entries.encode_state(entries.decode_state(data)) == data


@pytest.mark.parametrize("build", [1, 2])
def test_records_from_an_older_build_round_trip(build):
    older = GOLDEN / "older"
    entry = (older / f"entry-{build}.bin").read_bytes()
    assert entries.encode_entry(entries.decode_entry(entry)) == entry
    records = (older / f"events-{build}.bin").read_bytes()
    assert entries.encode_events(entries.decode_events(records)) == records
    block = entries.decode_block((older / f"block-{build}.bin").read_bytes())
    assert entries.next_chain(bytes(32), block.index, entry, records) == block.chain


def test_every_command_and_event_has_a_specimen():
    assert [c for c in get_args(commands.Command) if c.__name__ not in RECORDS] == []
    assert [e for e in get_args(events.Event) if e.__name__ not in RECORDS] == []


@pytest.mark.parametrize("name", RECORDS)
def test_specimens_set_every_field(name):
    """A default value would hide a field that is never written."""
    matching = [
        one for one in (*specimens.COMMANDS, *specimens.EVENTS) if type(one).__name__ == name
    ]
    for field in dataclasses.fields(matching[0]):
        assert any(getattr(one, field.name) != field.default for one in matching), field.name


def test_golden_state_fills_every_table():
    state = specimens.state()
    assert state.allocations.rows
    assert state.allocations.tombstones
    assert {one.queued.gang for one in state.queue.requests.values()} == {True, False}
    assert {one.open for one in state.reservations.by_id.values()} == {True, False}
    assert state.sessions.sessions
    assert state.sessions.keys
    assert state.sessions.tombstones
    assert state.fleet.free_rows
    assert any(state.quotas.implicit)
    assert len(state.kinds) == 11
    assert state.token
    assert len(set(state.fleet.states)) > 1


def without_last_column(data: bytes, position: int) -> bytes:
    """Re-encode a single record as a build without its last field would."""
    fields = msgpack.unpackb(data, strict_map_key=False)
    ((number, table),) = fields[position][1].items()
    fields[position][1][number] = table[:-1]
    return bytes(msgpack.packb(fields))


def with_one_more_column(data: bytes, position: int) -> bytes:
    fields = msgpack.unpackb(data, strict_map_key=False)
    ((_, table),) = fields[position][1].items()
    table.append(bytes(8))
    return bytes(msgpack.packb(fields))


@pytest.mark.parametrize("record", specimens.COMMANDS, ids=lambda one: type(one).__name__)
def test_command_without_its_last_field_gets_the_default(record):
    encoded = entries.encode_entry(Entry(1, "r1", (CommandEnvelope(record),)))
    fields = dataclasses.fields(record)
    if not fields:
        return
    if getattr(record, fields[-1].name) == fields[-1].default:
        assert entries.decode_entry(encoded).envelopes[0].command == record
        return
    if fields[-1].default is dataclasses.MISSING:
        with pytest.raises(ValueError, match="missing and has no default"):
            entries.decode_entry(without_last_column(encoded, 4))
        return
    older = entries.decode_entry(without_last_column(encoded, 4)).envelopes[0].command
    assert older == dataclasses.replace(record, **{fields[-1].name: fields[-1].default})


@pytest.mark.parametrize("record", specimens.EVENTS, ids=lambda one: type(one).__name__)
def test_event_without_its_last_field_gets_the_default(record):
    encoded = entries.encode_events((EventRecord(record, 0),))
    last = dataclasses.fields(record)[-1]
    if getattr(record, last.name) == last.default:
        assert entries.decode_events(encoded)[0].event == record
        return
    if last.default is dataclasses.MISSING:
        with pytest.raises(ValueError, match="missing and has no default"):
            entries.decode_events(without_last_column(encoded, 2))
        return
    older = entries.decode_events(without_last_column(encoded, 2))[0].event
    assert older == dataclasses.replace(record, **{last.name: last.default})


@pytest.mark.parametrize("record", specimens.COMMANDS, ids=lambda one: type(one).__name__)
def test_command_with_an_unknown_field_is_rejected(record):
    newer = entries.encode_entry(Entry(1, "r1", (CommandEnvelope(record),)))
    fields = dataclasses.fields(record)
    columns = len(next(iter(msgpack.unpackb(newer, strict_map_key=False)[4][1].values()))) - 1
    for _ in range(len(fields) + 1 - columns):
        newer = with_one_more_column(newer, 4)
    with pytest.raises(ValueError, match="fields that this build does not support"):
        entries.decode_entry(newer)


def test_unused_new_field_is_not_encoded():
    """Older builds then write the same bytes, so the hash chains agree."""
    from dataclasses import make_dataclass

    from raftalloc.core.encoding.fields import StringTableBuilder
    from raftalloc.core.encoding.layout import Layout

    old = make_dataclass("Old", [("number", int)], frozen=True)
    new = make_dataclass("New", [("number", int), ("more", int, 0)], frozen=True)
    one, other = Layout(old), Layout(new)
    assert other.pack([new(1), new(2)], StringTableBuilder()) == one.pack(
        [old(1), old(2)], StringTableBuilder()
    )
    assert len(other.pack([new(1), new(2, 5)], StringTableBuilder())) == 2
    assert other.unpack(one.pack([old(7)], StringTableBuilder()), [], 1) == [new(7)]


def test_unknown_record_type_is_rejected():
    entry = msgpack.unpackb(entries.encode_entry(specimens.entry()), strict_map_key=False)
    entry[4] = [bytes([200]), {200: [1]}]
    with pytest.raises(ValueError, match="record type 200 is not supported by this build"):
        entries.decode_entry(msgpack.packb(entry))
    records = msgpack.unpackb(
        entries.encode_events(specimens.event_records()), strict_map_key=False
    )
    records[2] = [bytes([200]), {200: [1]}]
    with pytest.raises(ValueError, match="record type 200 is not supported by this build"):
        entries.decode_events(msgpack.packb(records))


def test_state_with_newer_rules_is_rejected(monkeypatch):
    state = specimens.state()
    monkeypatch.setitem(RULES, 99, RULES[1])
    state.rules_version = 99
    with pytest.raises(ValueError, match="uses rules version 99; this build supports"):
        entries.decode_state(entries.encode_state(state))


def test_value_beyond_int64_is_not_encoded():
    entry = Entry(1, "r1", (CommandEnvelope(commands.Cancel(1 << 63, "a")),))
    with pytest.raises(OverflowError):
        entries.encode_entry(entry)
