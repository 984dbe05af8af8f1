"""The explanation of each past grant and rejection matches the recorded decision."""

import functools
from typing import TYPE_CHECKING

import pytest

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.codec.entries import decode_entry
from raftalloc.core.model.commands import Allocate, Migrate
from raftalloc.core.model.events import Granted, Migrating, Preempting, Queued, Refused
from raftalloc.core.model.records import FITS_NOW
from raftalloc.core.model.rejections import (
    NO_CAPACITY,
    NODE_STATE,
    NOT_MIGRATABLE,
    QUOTA_EXCEEDED,
    UNKNOWN_NODE,
    UNSATISFIABLE,
)
from raftalloc.core.state.root import State
from raftalloc.errors import InvalidRequest
from raftalloc.service.reads.decisions import DECISION_EVENTS, explain_decision
from tests.marks import campaign
from tests.service.support.past_states import random_entries

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.events import Event

pytestmark = pytest.mark.slow


RULED_OUT = (NOT_MIGRATABLE, NODE_STATE, UNKNOWN_NODE)
MIGRATION_CODES = (*RULED_OUT, NO_CAPACITY, QUOTA_EXCEEDED)


@functools.cache
def states_and_blocks(seed: int) -> list[tuple[bytes, entries.Block]]:
    """Return the prior state and the block for each entry of a random workload."""
    state, chain, found = State.genesis(), entries.CHAIN_START, []
    for index, entry in enumerate(random_entries(seed), 1):
        before = entries.encode_state(state)
        decoded = decode_entry(entry)
        events = entries.encode_events(machine.apply(state, decoded, index).events)
        chain = entries.next_chain(chain, index, entry, events)
        found.append((before, entries.Block(index, decoded.at_ms, entry, events, chain)))
    return found


def decisions(seed: int) -> Sequence[tuple[Event, int, bytes, entries.Block]]:
    """Find every event that decides a request or a migration."""
    found = []
    for before, block in states_and_blocks(seed):
        commands = decode_entry(block.entry).envelopes
        for sequence, item in enumerate(entries.decode_events(block.events)):
            command = commands[item.cause].command if item.cause >= 0 else None
            code = item.event.code if isinstance(item.event, Refused) else ""
            allocates = isinstance(command, Allocate) or (
                isinstance(command, Migrate) and code in MIGRATION_CODES
            )
            if isinstance(item.event, Granted | Queued | Preempting | Migrating) or (
                isinstance(item.event, Refused) and allocates
            ):
                found.append((item.event, sequence, before, block))
    return found


@pytest.mark.parametrize("seed", range(1, 1 + campaign(short=1, long=2)))
def test_every_grant_and_rejection_is_explained_as_it_was_decided(seed: int):
    explained = 0
    for event, sequence, before, block in decisions(seed):
        found = explain_decision(entries.decode_state(before), block, sequence)
        explained += 1
        if isinstance(event, Granted):
            assert found.explanation.verdict == FITS_NOW
            assert found.explanation.chosen == event.node_id
            assert found.blockers.sets == ()
            assert found.runner_up != event.node_id or not event.node_id
            assert found.request.agent_id == event.agent_id
        elif isinstance(event, Migrating):
            assert found.explanation.verdict == FITS_NOW
            assert found.event is event or found.event == event
        elif isinstance(event, Preempting):
            assert found.explanation.verdict != FITS_NOW
            assert found.request.request_id == event.preemptor
        elif isinstance(event, Refused) and event.code in RULED_OUT:
            (only,) = found.blockers.sets
            assert [(each.code, each.subject) for each in only] == [(event.code, event.subject)]
            assert found.explanation.verdict != FITS_NOW
        elif not found.request.reservation_id and (
            isinstance(event, Queued) or event.code in (NO_CAPACITY, UNSATISFIABLE, QUOTA_EXCEEDED)
        ):
            assert found.explanation.verdict != FITS_NOW or isinstance(event, Queued)
            if found.explanation.verdict != FITS_NOW:
                assert found.explanation.blockers
                assert found.blockers.sets
                assert found.blockers.changes
    assert explained > 20


def test_event_that_decides_no_request_cannot_be_explained():
    for before, block in states_and_blocks(1):
        records = entries.decode_events(block.events)
        for sequence, item in enumerate(records):
            if isinstance(item.event, DECISION_EVENTS):
                continue
            with pytest.raises(InvalidRequest):
                explain_decision(entries.decode_state(before), block, sequence)
        with pytest.raises(InvalidRequest) as raised:
            explain_decision(entries.decode_state(before), block, len(records))
        assert raised.value.field == "event_sequence"
