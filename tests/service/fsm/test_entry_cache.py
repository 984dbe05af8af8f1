"""A leader applies the entry that it encoded only where decoding would give the same."""

import pytest

from raftalloc.core.codec.entries import COLUMNAR_MIN, decode_entry, encode_entry
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.model.commands import CommandEnvelope, Entry
from raftalloc.service.fsm.entry_cache import EntryCache
from tests.service.support.fakes import cpu_request, node


def entry(*commands, at_ms=1):
    return Entry(at_ms, "r1", tuple(map(CommandEnvelope, commands)))


def test_an_encoded_entry_is_returned_once():
    cache = EntryCache()
    proposed = entry(cpu_request())
    data = cache.encode(proposed)
    assert data == encode_entry(proposed)
    assert cache.decode(bytes(bytearray(data))) is proposed
    assert cache.decode(data) is not proposed


def test_an_entry_of_another_leader_is_decoded():
    cache = EntryCache()
    cache.encode(entry(cpu_request("mine")))
    theirs = entry(cpu_request("them"))
    assert cache.decode(encode_entry(theirs)) == theirs
    with pytest.raises(ValueError, match="invalid entry"):
        cache.decode(b"")


def test_other_commands_are_decoded():
    cache = EntryCache()
    proposed = entry(cpu_request(), node())
    data = cache.encode(proposed)
    assert cache.decode(data) is not proposed
    assert decode_entry(data) == proposed


def test_a_batch_is_decoded_to_columns():
    cache = EntryCache()
    data = cache.encode(entry(*[cpu_request()] * COLUMNAR_MIN))
    assert isinstance(cache.decode(data).envelopes, CommandColumns)
