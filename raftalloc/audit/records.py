"""Derive the audit records of one event block."""

import json
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from raftalloc.api.audit_record import AuditRecord as AuditRecord
from raftalloc.audit import catalog
from raftalloc.audit.catalog import CREATES, DELETES, DENIAL_CODES, TREATMENTS
from raftalloc.audit.prices import describe_price_change
from raftalloc.audit.summaries import describe, describe_change, shorten
from raftalloc.audit.values import IMPLIED_CHANGES, Value, redact, to_value
from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import COMMANDS, CommandColumns
from raftalloc.core.encoding.results import EVENTS, SETTLED, EventColumns, previous_values
from raftalloc.core.model.accounting.costs import PricesSet
from raftalloc.core.model.cluster.audit import DENIAL, DENIED, OK, SYSTEM_PRINCIPAL, CallRecorded
from raftalloc.core.model.commands import Origin, Terminate
from raftalloc.core.model.events import (
    Refused,
    Renewed,
    ReservationEnded,
    ReservationMade,
    SpendingAdjusted,
)
from raftalloc.core.model.rejections import MODEL_NOT_ALLOWED, UNPRICED_MODEL
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.api.v1 import audit_pb2
    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.encoding.blocks import RecordColumns
    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.model.events import Event

REJECTED: Final = "rejected"
LEADER_COMMANDS: Final = frozenset(
    (
        "Tick",
        "TakeLead",
        "MarkLost",
        "MarkReturned",
        "MeasureNode",
        "ExtendSeries",
        "SetCalendar",
        "ReportCards",
        "CountEarlierSpending",
    )
)
"""Commands that the leader proposes by itself, with the default origin."""
_DEFAULT_PRINCIPAL: Final = Origin().principal
_TARGET_FIELDS: Final = (
    "allocation_id", "request_id", "delegation_id", "node_id", "name", "changed_id", "agent_id",
    "reservation_id",
)  # fmt: skip
"""The command fields that can name the object of a rejection, best first."""
_CANCELLING_COMMANDS: Final = ("CancelReservation", "Terminate")
"""These name a reservation by the ID that its owner knows, which may not be that of its bookings."""
_MODEL_CODES: Final = (MODEL_NOT_ALLOWED, UNPRICED_MODEL)
_CALLER_FIELDS: Final = ("model", "agent_id", "agent_type", "workflow_id")
_CHUNK: Final = 256
"""Events of a large block that are decoded at a time."""
_encode: Final = json.JSONEncoder(separators=(",", ":")).encode


@dataclass(frozen=True)
class RecordFilter:
    """The conditions on a record. `until_ms` is exclusive; 0 and "" match everything."""

    since_ms: int = 0
    until_ms: int = 0
    principal: str = ""
    kinds: frozenset[str] = catalog.DEFAULT_KINDS
    name: str = ""
    excluded_events: frozenset[str] = frozenset()
    name_contains: str = ""
    principal_contains: str = ""

    @classmethod
    def from_message(cls, message: audit_pb2.AuditFilter) -> RecordFilter:
        """Convert a valid message."""
        kinds = frozenset(catalog.KINDS if catalog.ALL in message.kinds else message.kinds)
        return cls(
            message.since_ms,
            message.until_ms,
            message.principal,
            kinds or catalog.DEFAULT_KINDS,
            message.name,
            frozenset(message.excluded_events),
            message.name_contains,
            message.principal_contains,
        )

    @cached_property
    def type_ids(self) -> frozenset[int]:
        """The ids of the event types that can match."""
        return frozenset(
            EVENTS.type_ids[each]
            for each in catalog.event_types(self.kinds)
            if each.__name__ not in self.excluded_events
        )

    @property
    def can_use_index(self) -> bool:
        """Whether every matching record is in a block under `catalog.INDEX_KEY`."""
        return self.kinds.isdisjoint(catalog.FREQUENT_KINDS)

    def covers_time(self, at_ms: int) -> bool:
        """Return whether a time is in the range."""
        return self.since_ms <= at_ms and not 0 < self.until_ms <= at_ms

    def covers_principal(self, principal: str) -> bool:
        """Return whether the changes of a principal match."""
        has_part = self.principal_contains.lower() in principal.lower()
        return has_part and self.principal in ("", principal)

    def covers_names(self, names: Sequence[str]) -> bool:
        """Return whether an object that has these names matches."""
        part = self.name_contains.lower()
        return self.name in ("", *names) and any(part in name.lower() for name in names)

    def may_match(self, block: entries.Block) -> bool:
        """Rule out most blocks without decoding their commands or events."""
        if not self.covers_time(block.at_ms):
            return False
        # String tables hold names verbatim. Numbers and the scheduler's name are not in them.
        name = "" if self.name.isdecimal() else self.name.partition("/")[0]
        for text in (name, "" if self.principal == SYSTEM_PRINCIPAL else self.principal):
            needle = b"" if text == _DEFAULT_PRINCIPAL else text.encode()
            if needle not in block.events and needle not in block.entry:
                return False
        parts = self.name_contains.lower().split("/")
        actor = self.principal_contains.lower()
        if actor not in SYSTEM_PRINCIPAL.lower() and actor not in _DEFAULT_PRINCIPAL.lower():
            parts.append(actor)
        for part in parts:
            # Bytes have a lower case only for ASCII.
            if part and part.isascii() and not part.isdecimal():
                needle = part.encode()
                if needle not in block.events.lower() and needle not in block.entry.lower():
                    return False
        return not self.type_ids.isdisjoint(entries.event_type_ids(block.events))


def block_records(
    block: entries.Block, wanted: RecordFilter, *, start: int | None = None, reverse: bool = False
) -> Iterator[AuditRecord | None]:
    """Yield a block's matching records from the sequence number `start` on.

    None is yielded for each event that was decoded in vain, so that the caller can bound its work.
    """
    if not wanted.may_match(block):
        return
    events = entries.decode_events_lazily(block.events)
    previous = previous_values(events)
    commands = _Commands(block)
    if isinstance(events, EventColumns):
        selected = _select_columns(events, commands, wanted, start, reverse=reverse)
    else:
        positions = range(len(events))[start :: -1 if reverse else 1]
        selected = (
            (at, events[at].event, events[at].cause)
            for at in positions
            if EVENTS.type_ids[type(events[at].event)] in wanted.type_ids
        )
    for sequence, event, cause in selected:
        principal, action = commands.actor(event, cause)
        kind, outcome = _classify(event, has_previous=sequence in previous)
        if kind not in wanted.kinds or not wanted.covers_principal(principal):
            yield None
            continue
        is_by_request = isinstance(event, Refused) or (
            isinstance(event, ReservationEnded) and action in _CANCELLING_COMMANDS
        )
        name = commands.target(cause) if is_by_request else _name(event)
        if not wanted.covers_names((name, *_reservation_ids(event, previous.get(sequence)))):
            yield None
            continue
        yield AuditRecord(
            block.index,
            sequence,
            block.at_ms,
            principal,
            action,
            type(event).__name__,
            kind,
            name,
            outcome,
            *_change(event, previous.get(sequence), principal, commands.remarks(event, cause)),
        )


class _Commands:
    """The commands of a block, decoded only if a record needs one."""

    def __init__(self, block: entries.Block) -> None:
        self._block = block

    @cached_property
    def _envelopes(self) -> Sequence[CommandEnvelope]:
        return entries.decode_entry(self._block.entry).envelopes

    @cached_property
    def actors(self) -> list[tuple[str, str]]:
        """The principal and name of each command."""
        envelopes = self._envelopes
        if isinstance(envelopes, CommandColumns):
            names = [layout.record_type.__name__ for layout in COMMANDS.layouts]
            actions = map(names.__getitem__, envelopes.commands.type_ids)
            actors = list(zip(_strings(envelopes.origins, "principal"), actions, strict=True))
        else:
            actors = [(each.origin.principal, type(each.command).__name__) for each in envelopes]
        by_leader = {
            actor: (SYSTEM_PRINCIPAL, actor[1])
            for actor in set(actors)
            if actor[0] == _DEFAULT_PRINCIPAL and actor[1] in LEADER_COMMANDS
        }
        return [by_leader.get(actor, actor) for actor in actors] if by_leader else actors

    def actor(self, event: Event, cause: int) -> tuple[str, str]:
        """Return an event's principal and action. A grant from the queue is its requester's."""
        if isinstance(event, CallRecorded):
            return event.principal, event.method
        if cause != SETTLED:
            return self.actors[cause]
        is_for_requester = TREATMENTS[type(event)].effect == CREATES
        return (getattr(event, "principal", "") if is_for_requester else "") or SYSTEM_PRINCIPAL, ""

    def target(self, cause: int) -> str:
        """Return the name of the object that a command refers to."""
        command = None if cause == SETTLED else self._envelopes[cause].command
        return str(next(filter(None, (getattr(command, name, "") for name in _TARGET_FIELDS)), ""))

    def remarks(self, event: Event, cause: int) -> Value:
        """Return the fields that a record takes from its command, because its event lacks them."""
        if isinstance(event, ReservationEnded) and cause != SETTLED:
            command = self._envelopes[cause].command
            if isinstance(command, Terminate):
                return {"operator_reason": command.reason}
        if isinstance(event, Refused) and event.code in _MODEL_CODES and cause != SETTLED:
            command = self._envelopes[cause].command
            if isinstance(command, DrawRate | AcquirePermit):
                return {name: getattr(command.caller, name) for name in _CALLER_FIELDS}
        return {}


def _strings(columns: RecordColumns, name: str) -> list[str]:
    if name not in columns.streams:
        return [columns.layout.field(name).default] * columns.count
    return list(map(columns.string_table.__getitem__, columns.column(name).tolist()))


def _select_columns(
    events: EventColumns,
    commands: _Commands,
    wanted: RecordFilter,
    start: int | None,
    *,
    reverse: bool,
) -> Iterator[tuple[int, Event, int]]:
    """Yield (sequence, event, cause) for the candidates in a large block, decoding no others."""
    type_ids = np.frombuffer(events.rows.type_ids, np.uint8)
    mask = np.zeros(len(type_ids), np.bool_)
    rows = np.zeros(len(type_ids), np.int64)
    for type_id in wanted.type_ids.intersection(events.rows.columns):
        of_type = type_ids == type_id
        columns = events.rows.columns[type_id]
        mask[of_type], rows[of_type] = _may_have_name(columns, wanted.name), range(columns.count)
    if catalog.ROUTINE not in wanted.kinds:
        has_previous = np.isin(np.arange(len(mask)), list(events.previous))
        mask &= has_previous | (type_ids != EVENTS.type_ids[Renewed])
    if wanted.principal or wanted.principal_contains:
        is_actor = [wanted.covers_principal(principal) for principal, _ in commands.actors]
        mask &= np.array([*is_actor, True])[events.causes]  # SETTLED selects the last item.
    positions = np.flatnonzero(mask)
    if start is not None:
        positions = positions[positions <= start if reverse else positions >= start]
    positions = positions[::-1] if reverse else positions
    for offset in range(0, len(positions), _CHUNK):
        chunk: Column = positions[offset : offset + _CHUNK]
        chunk_types = type_ids[chunk]
        decoded = {
            type_id: iter(
                events.rows.columns[type_id].take(rows[chunk[chunk_types == type_id]]).records()
            )
            for type_id in set(chunk_types.tolist())
        }
        chunk_events = [next(decoded[type_id]) for type_id in chunk_types.tolist()]
        yield from zip(chunk.tolist(), chunk_events, events.causes[chunk].tolist(), strict=True)


def _may_have_name(columns: RecordColumns, name: str) -> Any:
    """Return a mask, or one value for all rows, that keeps the records with this name."""
    name_fields = TREATMENTS[columns.layout.record_type].name_fields
    has_several_ids = columns.layout.record_type in (ReservationMade, ReservationEnded)
    if not name or len(name_fields) != 1 or has_several_ids:
        return True
    if columns.layout.field(name_fields[0]).type.is_string[0]:
        return columns.map_strings(name_fields[0], lambda text: int(text == name)) == 1
    return name.isdecimal() and len(name) < 19 and columns.column(name_fields[0]) == int(name)


def _classify(event: Event, *, has_previous: bool) -> tuple[str, str]:
    """Return an event's kind and outcome."""
    if isinstance(event, Refused):
        return (DENIAL, DENIED) if event.code in DENIAL_CODES else (catalog.REJECTION, REJECTED)
    if isinstance(event, CallRecorded):
        return event.category, event.outcome
    if has_previous and isinstance(event, Renewed):
        return catalog.ALLOCATION, OK
    if isinstance(event, SpendingAdjusted) and event.period and not event.amount:
        return catalog.ROUTINE, OK
    return TREATMENTS[type(event)].kind, OK


def _name(event: Event) -> str:
    parts = [getattr(event, field) for field in TREATMENTS[type(event)].name_fields]
    return "/".join(str(part) for part in parts if part)


def _reservation_ids(event: Event, before: Event | None) -> list[str]:
    """Return every ID that stands for a booking that is made or ended."""
    booking = before if isinstance(event, ReservationEnded) else event
    if not isinstance(booking, ReservationMade):
        return []
    ids = booking.reservation_id, booking.group_id, booking.template_id
    return [str(each) for each in ids if each]


def _change(event: Event, before: Event | None, actor: str, remarks: Value) -> tuple[str, str, str]:
    """Return the summary, the new value and the previous value."""
    treatment = TREATMENTS[type(event)]
    value = to_value(event) | remarks
    hidden = treatment.name_fields
    previous = None
    if value.get("principal") == actor and treatment.kind != "access":
        hidden += ("principal",)
    if treatment.effect == DELETES:
        if before is None:
            return "deleted", "null", ""
        previous = to_value(before)
        return shorten(f"deleted; was {describe(previous, hidden)}"), "null", _encode(previous)
    if treatment.effect == CREATES or (before and TREATMENTS[type(before)].effect == DELETES):
        return shorten(describe(value, hidden) or "created"), _encode(value), "null"
    if before is not None:
        previous = to_value(before)
    elif type(event) in IMPLIED_CHANGES:
        value, previous = IMPLIED_CHANGES[type(event)](value)
    if isinstance(event, PricesSet) and isinstance(before, PricesSet):
        summary = describe_price_change(event, before)
    else:
        summary = _summarize(value, previous, hidden)
    if isinstance(event, CallRecorded):
        summary = redact(summary)
        value["detail"] = redact(event.detail)
    return shorten(summary), _encode(value), "" if previous is None else _encode(previous)


def _summarize(value: Value, previous: Value | None, hidden: Sequence[str]) -> str:
    if previous is None:
        return describe(value, hidden)
    if previous.keys() <= value.keys():
        return describe_change(value, previous, hidden)
    was = describe(previous, (*hidden, *value))
    return "; ".join(filter(None, (describe(value, hidden), was and f"was {was}")))
