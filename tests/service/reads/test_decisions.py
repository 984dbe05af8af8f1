"""Decisions: what is explained is what was decided, for every grant and every "no" of a log."""

from __future__ import annotations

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
from tests.marks import slow_after_first
from tests.service.support.past_states import walked

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.events import Event


RULED_OUT = (NOT_MIGRATABLE, NODE_STATE, UNKNOWN_NODE)
OF_MOVES = (*RULED_OUT, NO_CAPACITY, QUOTA_EXCEEDED)


def lived(seed: int) -> list[tuple[bytes, entries.Block]]:
    """(state before, block) of each entry of a walk."""
    state, chain, found = State.genesis(), entries.CHAIN_START, []
    for index, entry in enumerate(walked(seed), 1):
        before = entries.encode_state(state)
        decoded = decode_entry(entry)
        events = entries.encode_events(machine.apply(state, decoded, index).events)
        chain = entries.next_chain(chain, index, entry, events)
        found.append((before, entries.Block(index, decoded.at_ms, entry, events, chain)))
    return found


def decisions(seed: int) -> Sequence[tuple[Event, int, bytes, entries.Block]]:
    """Every event that decides about a request, or about a move."""
    found = []
    for before, block in lived(seed):
        asked = decode_entry(block.entry).envelopes
        for sequence, item in enumerate(entries.decode_events(block.events)):
            command = asked[item.cause].command if item.cause >= 0 else None
            code = item.event.code if isinstance(item.event, Refused) else ""
            allocates = isinstance(command, Allocate) or (
                isinstance(command, Migrate) and code in OF_MOVES
            )
            if isinstance(item.event, Granted | Queued | Preempting | Migrating) or (
                isinstance(item.event, Refused) and allocates
            ):
                found.append((item.event, sequence, before, block))
    return found


@pytest.mark.parametrize("seed", slow_after_first([1, 2]))
def test_every_grant_and_every_no_of_a_log_is_explained_as_it_was_decided(seed: int):
    told = 0
    for event, sequence, before, block in decisions(seed):
        found = explain_decision(entries.decode_state(before), block, sequence)
        told += 1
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
            isinstance(event, Queued) or event.code in (NO_CAPACITY, UNSATISFIABLE, QUOTA_EXCEEDED)  # type: ignore[union-attr]  # refused
        ):
            assert found.explanation.verdict != FITS_NOW or isinstance(event, Queued)
            if found.explanation.verdict != FITS_NOW:
                assert found.explanation.blockers
                assert found.blockers.sets
                assert found.blockers.changes
    assert told > 20


def test_what_decides_about_no_request_is_refused():
    for before, block in lived(1):
        happened = entries.decode_events(block.events)
        for sequence, item in enumerate(happened):
            if isinstance(item.event, DECISION_EVENTS):
                continue
            with pytest.raises(InvalidRequest):
                explain_decision(entries.decode_state(before), block, sequence)
        with pytest.raises(InvalidRequest) as above:
            explain_decision(entries.decode_state(before), block, len(happened))
        assert above.value.field == "event_sequence"
