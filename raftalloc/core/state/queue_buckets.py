"""Equivalence classes of pending requests (after Borg, EuroSys 2015, section 3.4).

Requests with the same demand, constraints, quota, priority and so on either all fit or all do not.
They share a FIFO bucket, and the scheduler tries only its head.

A bucket records whether capacity or a particular quota last blocked it. It is retried only when a
suitable node or provider, or that quota, frees resources. New and restored buckets are tried once.
Demands are stored in (slots, kinds) arrays, so one NumPy pass compares a freed node with every
bucket.

All of this is derived from the pending requests.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from raftalloc.core.model.events import Queued
from raftalloc.core.state.matrix import Column
from raftalloc.core.state.strings import Names

Shape = tuple[object, ...]
Slots = NDArray[np.bool_]

EMPTY = 0
UNKNOWN = 1
ROOM = 2
QUOTA = 3

_SLOTS_MIN = 64
_KINDS_MIN = 16
_LAST = np.iinfo(np.int64).max


def shape_of(queued: Queued, *, apart: bool = False) -> Shape:
    """Return the fields that determine whether a request fits, except for its duration.

    Duration matters only against future commitments, in which case `scheduler.admission` looks for
    a shorter request behind a blocked head. `per_agent` separates agents, as per-agent quota limits
    require.
    """
    return (
        queued.priority,
        queued.agent_type,
        queued.demand,
        queued.gpu_models,
        queued.constraints,
        queued.policy,
        queued.count if queued.gang else 0,
        queued.terms,
        (queued.agent_id, queued.workflow_id) if queued.terms.follows_others else (),
        queued.agent_id if apart else "",
    )


@dataclass(slots=True)
class Line:
    """Equivalent pending requests, in arrival order."""

    shape: Shape
    slot: int
    requests: OrderedDict[int, None] = field(default_factory=OrderedDict)

    @property
    def first(self) -> int:
        """The ID of the oldest request."""
        return next(iter(self.requests))


class Lines:
    """Buckets by key. Arrays are indexed by slot, and `EMPTY` slots are reused."""

    def __init__(self) -> None:
        self.apart = False
        self.by_shape: dict[Shape, Line] = {}
        self.followers = 0
        self.moves = 0
        self.comers_again = 0
        self.status = np.zeros(_SLOTS_MIN, np.int64)
        self.quota_row = np.zeros(_SLOTS_MIN, np.int64)
        # Sort keys for `scheduler.ordering`: the head's ID, priority, ageing level and agent type.
        self.turn = np.full(_SLOTS_MIN, _LAST, np.int64)
        self.priority = np.zeros(_SLOTS_MIN, np.int64)
        self.level = np.zeros(_SLOTS_MIN, np.int64)
        self.agent_type = np.zeros(_SLOTS_MIN, np.int64)
        # Dominant kind of each demand as of fleet version `dominant_version`; -1 if not computed.
        self.dominant = np.full(_SLOTS_MIN, -1, np.int64)
        self.dominant_version = -1
        self._types = Names()
        self._node_needs = _zeros(_SLOTS_MIN, _KINDS_MIN)
        self._provider_needs = _zeros(_SLOTS_MIN, _KINDS_MIN)
        # Kinds that any bucket has ever requested. Only these columns are compared.
        self._node_kinds: dict[int, None] = {}
        self._provider_kinds: dict[int, None] = {}
        self._slots: list[Line | None] = [None] * _SLOTS_MIN
        self._free = list(range(_SLOTS_MIN - 1, -1, -1))

    def add(
        self, queued: Queued, node_needs: dict[int, int], provider_needs: dict[int, int]
    ) -> Line:
        """Append a request to its bucket. The needs are amounts by kind column."""
        shape = shape_of(queued, apart=self.apart)
        line = self.by_shape.get(shape)
        if line is None:
            line = self._open(shape)
            self.priority[line.slot] = queued.priority
            self.agent_type[line.slot] = self._types.acquire(queued.agent_type)
            for needs, kinds, amounts in (
                (self._node_needs, self._node_kinds, node_needs),
                (self._provider_needs, self._provider_kinds, provider_needs),
            ):
                for column, amount in amounts.items():
                    needs[line.slot, column] = amount
                    kinds[column] = None
        line.requests[queued.request_id] = None
        self.followers += queued.terms.follows_others
        self.comers_again += queued.behind > 0
        self.turn[line.slot] = line.first
        return line

    def remove(self, queued: Queued) -> Line | None:
        """Remove a request and return its bucket, or None if the bucket is now empty."""
        line = self.of(queued)
        del line.requests[queued.request_id]
        self.followers -= queued.terms.follows_others
        self.comers_again -= queued.behind > 0
        if line.requests:
            self.turn[line.slot] = line.first
            return line
        self._close(line)
        return None

    def of(self, queued: Queued) -> Line:
        """Return the bucket of a pending request."""
        return self.by_shape[shape_of(queued, apart=self.apart)]

    def like(self, queued: Queued) -> Line | None:
        """Return the bucket that a request would join, if it exists."""
        return self.by_shape.get(shape_of(queued, apart=self.apart))

    def agent_types(self) -> int:
        """Count the agent types that have pending requests."""
        # Exclude the pool's permanent empty string. Skip the scan if the queue is empty, as it
        # usually is.
        return self._types.count() - 1 if self.by_shape else 0

    def type_of(self, number: int) -> str:
        """Decode a value from the `agent_type` array."""
        return self._types.text(number)

    def at(self, slot: int) -> Line:
        """Return the bucket in an occupied slot."""
        line = self._slots[slot]
        assert line is not None, "bucket slot is empty"
        return line

    def block(self, slot: int, status: int, quota_row: int) -> None:
        """Record the reason a bucket's head is blocked."""
        self.status[slot], self.quota_row[slot] = status, quota_row

    def forget(self, queued: Queued) -> None:
        """Reset a request's bucket to `UNKNOWN` so that it is retried."""
        self.block(self.of(queued).slot, UNKNOWN, -1)

    def set_turn(self, slot: int, request_id: int) -> None:
        """Rank a bucket by the given request until its head is restored as the candidate."""
        self.turn[slot] = request_id
        self.moves += 1

    # Queries. Masks have shape (slots,).

    def all_slots(self) -> Slots:
        """Select the occupied slots."""
        slots: Slots = self.status != EMPTY
        return slots

    def unknown(self) -> Slots:
        """Select the buckets with no recorded blocker."""
        slots: Slots = self.status == UNKNOWN
        return slots

    def helped_by_node(self, free: Column) -> Slots:
        """Select the capacity-blocked buckets whose node demand fits `free`, of shape (kinds,)."""
        return self.fitting(free, self.status == ROOM)

    def fitting(self, free: Column, slots: Slots) -> Slots:
        """Narrow `slots` in place to the buckets whose node demand fits `free`."""
        for kind in self._node_kinds:
            # Negative free capacity must not block buckets that do not request this kind.
            slots &= self._node_needs[:, kind] <= max(0, int(free[kind]))
        return slots

    def helped_by_provider(self, capacity: Column) -> Slots:
        """Select the capacity-blocked buckets that request a kind this provider offers."""
        asks: Slots = np.zeros(len(self.status), np.bool_)
        for kind in self._provider_kinds:
            if capacity[kind]:
                asks |= self._provider_needs[:, kind] > 0
        asks &= self.status == ROOM
        return asks

    def helped_by_quotas(self, rows: Iterable[int]) -> Slots:
        """Select the buckets blocked by any of these quotas."""
        refused: Slots = np.zeros(len(self.status), np.bool_)
        for row in rows:
            refused |= self.quota_row == row
        refused &= self.status == QUOTA
        return refused

    def short_of_room(self) -> tuple[Column, Column]:
        """Return kind columns and the (buckets, kinds) node demands blocked by capacity."""
        kinds = np.array(list(self._node_kinds), np.int64)
        needs = self._node_needs[np.ix_(np.flatnonzero(self.status == ROOM), kinds)]
        return kinds, np.ascontiguousarray(needs[needs.any(axis=1)])

    def oldest_of(self, slots: Slots) -> int:
        """Return the slot with the oldest candidate. The mask must select at least one."""
        return int(np.where(slots, self.turn, _LAST).argmin())

    def _open(self, shape: Shape) -> Line:
        if not self._free:
            self._grow()
        slot = self._free.pop()
        line = Line(shape, slot)
        self.by_shape[shape] = line
        self._slots[slot] = line
        self.status[slot], self.quota_row[slot], self.dominant[slot] = UNKNOWN, -1, -1
        return line

    def _close(self, line: Line) -> None:
        slot = line.slot
        del self.by_shape[line.shape]
        self._slots[slot] = None
        self.status[slot], self.quota_row[slot], self.turn[slot] = EMPTY, -1, _LAST
        self._types.release(int(self.agent_type[slot]))
        self._types.sweep()
        self.priority[slot] = self.level[slot] = self.agent_type[slot] = 0
        self._node_needs[slot] = 0
        self._provider_needs[slot] = 0
        self._free.append(slot)

    def make_room(self, kinds: int) -> None:
        """Widen the demand arrays to at least `kinds` columns."""
        self._resize(len(self.status), kinds)

    def _grow(self) -> None:
        have = len(self.status)
        self._resize(have * 2, self._node_needs.shape[1])
        self._slots += [None] * have
        self._free = list(range(have * 2 - 1, have - 1, -1))

    def _resize(self, slots: int, kinds: int) -> None:
        have_slots, have_kinds = self._node_needs.shape
        while have_kinds < kinds:
            have_kinds *= 2
        if (slots, have_kinds) == self._node_needs.shape:
            return
        for name in ("_node_needs", "_provider_needs"):
            old = getattr(self, name)
            grown = _zeros(slots, have_kinds)
            grown[: old.shape[0], : old.shape[1]] = old
            setattr(self, name, grown)
        fills = (("status", EMPTY), ("quota_row", -1), ("turn", _LAST), ("dominant", -1))
        for name, fill in (*fills, ("priority", 0), ("level", 0), ("agent_type", 0)):
            longer: Column = np.full(slots, fill, np.int64)
            longer[:have_slots] = getattr(self, name)
            setattr(self, name, longer)


def _zeros(slots: int, kinds: int) -> Column:
    return np.zeros((slots, kinds), np.int64, order="F")
