"""Records encode and decode identically as columns and as objects."""

import dataclasses
from abc import ABCMeta
from collections.abc import Sequence
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import (
    COMMANDS,
    CommandColumns,
    LazySequence,
    MixedRecords,
    concat_commands,
    unpack_record_columns,
)
from raftalloc.core.encoding.fields import StringTableBuilder
from raftalloc.core.encoding.fingerprints import fingerprint, fingerprints
from raftalloc.core.model.commands import CommandEnvelope, Entry, Origin
from raftalloc.core.model.scheduling.former_grants import NamedGrant
from tests.core.support import specimens
from tests.core.support.walk import Walk
from tools.support.choices import SeededRandom

commands = st.sampled_from(specimens.COMMANDS)


@given(st.lists(commands, max_size=60))
def test_commands_round_trip_through_columns(batch):
    strings = StringTableBuilder()
    packed = COMMANDS.pack(batch, strings)
    rows = MixedRecords.unpack(COMMANDS, packed, strings.table)
    assert rows.records() == batch
    new_strings = StringTableBuilder()
    assert rows.pack(new_strings) == packed
    assert new_strings.table == strings.table


def test_long_entry_decodes_to_columns_equal_to_its_objects():
    walk, rng = Walk(replicas=None), SeededRandom(4)
    batch = [CommandEnvelope(walk.allocate_command(rng), Origin("p", 7, n)) for n in range(200)]
    entry = Entry(5, "r1", tuple(batch))
    data = entries.encode_entry(entry)
    found = entries.decode_entry(data)
    assert entries.encode_entry(found) == data
    assert found == entry
    assert entry == found
    assert len(found.envelopes) == 200
    assert found.envelopes[3] == batch[3]
    assert found.envelopes[5:7] == tuple(batch[5:7])


envelopes = st.builds(
    CommandEnvelope, commands, st.builds(Origin, st.sampled_from(["p", "q"]), st.integers(0, 9))
)


@pytest.mark.slow
@given(st.lists(st.tuples(st.lists(envelopes, max_size=9), st.booleans()), min_size=1, max_size=4))
def test_concatenation_accepts_both_columns_and_objects(calls):
    parts = [
        CommandColumns.from_envelopes(tuple(call)) if packed and call else tuple(call)
        for call, packed in calls
    ]
    whole = tuple(one for call, _ in calls for one in call)
    found = concat_commands(parts)
    assert tuple(found) == whole
    packed = entries.encode_entry(Entry(1, "r1", found))
    assert packed == entries.encode_entry(Entry(1, "r1", whole))


@pytest.mark.slow
@given(st.lists(commands, min_size=1, max_size=9))
@example(list(specimens.COMMANDS))
def test_column_and_object_fingerprints_are_equal(batch):
    for number, columns in MixedRecords.from_records(COMMANDS, batch).columns.items():
        layout = COMMANDS.layouts[number]
        individual = [fingerprint(layout, one) for one in columns.records()]
        assert fingerprints(columns).tolist() == individual


@pytest.mark.slow
@given(st.lists(commands, min_size=1, max_size=9))
def test_single_records_can_be_read_from_columns(batch):
    rows = MixedRecords.from_records(COMMANDS, batch)
    assert list(map(rows.record, range(len(batch)))) == batch


def test_different_commands_have_different_fingerprints():
    base: Any = dataclasses.replace(
        specimens.COMMANDS[0], lost_grants=(NamedGrant(7, 3, 8_000),), same_process=True
    )
    layout = COMMANDS.layouts[COMMANDS.type_ids[type(base)]]
    others = [
        base,
        *(
            dataclasses.replace(base, **{field.name: field.default})
            for field in dataclasses.fields(base)
            if field.default is not dataclasses.MISSING
        ),
    ]
    others += [
        dataclasses.replace(base, demand=demand)
        for demand in ((), (("cpu", 1),), (("cpu", 1), ("disk", 2)), (("cpu", 2), ("disk", 1)))
    ]
    others += [dataclasses.replace(base, gpu_models=names) for names in (("a", "b"), ("b", "a"))]
    others += [dataclasses.replace(base, agent_id=base.agent_type, agent_type=base.agent_id)]
    assert len({fingerprint(layout, each) for each in others}) == len(others)


@pytest.mark.parametrize("number", [-1, 2])
def test_invalid_string_index_is_rejected_on_unpack(number):
    layout = COMMANDS.layouts[COMMANDS.type_ids[type(specimens.COMMANDS[0])]]
    text = next(n for n, field in enumerate(layout.fields) if field.type.is_string == (True,))
    packed = layout.pack([specimens.COMMANDS[0]], StringTableBuilder())
    packed[text] = number
    with pytest.raises((ValueError, IndexError)):
        unpack_record_columns(layout, packed, ["x"], 1)


def test_checking_for_a_lazy_sequence_skips_the_abstract_class_machinery(monkeypatch):
    lazy = LazySequence(0, tuple)
    assert isinstance(lazy, Sequence)
    with monkeypatch.context() as patched:
        patched.setattr(ABCMeta, "__instancecheck__", lambda *_: None)
        found = isinstance(lazy, LazySequence), isinstance((), LazySequence)
    assert found == (True, False)
