"""Planned starts: the scheduler's backfill reservations for pending requests.

A request later in the queue may use the planned capacity only if it ends by `start_ms`. A held
plan, or claim, belongs to a preemptor: no other request may use the capacity that its victims free,
even briefly.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from raftalloc.core.model.events import Promised
from raftalloc.core.state.fleet import Mask

PROMISES_MAX = 256
"""Maximum planned starts, including claims. No more are made at this limit."""


@dataclass(frozen=True, slots=True)
class Promise:
    """A plan with its totals: `amounts[supplier ID][kind]` and `devices[node ID][device]`."""

    made: Promised
    takes: dict[str, dict[str, int]]
    devices: dict[str, dict[int, int]]

    def is_active(self, at_ms: int) -> bool:
        """Return whether the planned run covers `at_ms`."""
        return self.made.start_ms <= at_ms and not 0 < self.made.end_ms <= at_ms


class Keeping(Protocol):
    """The planned starts that a placement must respect, looked up lazily per supplier."""

    def on(self, node_id: str, /) -> Sequence[Promise]:
        """Return the plans that use a node or provider."""


class NothingPromised:
    """An empty `ProtectedStarts`."""

    def on(self, _node_id: str, /) -> Sequence[Promise]:
        return ()


NOTHING_PROMISED = NothingPromised()


class Promises:
    """All planned starts by request ID, in creation order. Implements `ProtectedStarts`.

    Attributes:
        unchecked: Requests whose suppliers changed since their plan was validated. Derived.
        held: Requests whose plan is a claim. Derived.
        version: Incremented on every change. Derived.
    """

    def __init__(self) -> None:
        self.by_id: dict[int, Promise] = {}
        self.unchecked: dict[int, None] = {}
        self.held: dict[int, None] = {}
        self.version = 0
        self.standing: tuple[list[int], Mask, Mask] | None = None
        """For `fastpath.queue_guard`: (planned rows, node mask, that mask without those rows)."""
        self._on_row: dict[str, dict[int, None]] = {}

    def make(self, made: Promised) -> None:
        """Add a plan, replacing the request's previous one."""
        self.drop(made.request_id)
        promise = promise_of(made)
        self.by_id[made.request_id] = promise
        if made.held:
            self.held[made.request_id] = None
        for node_id in promise.takes:
            self._on_row.setdefault(node_id, {})[made.request_id] = None

    def drop(self, request_id: int) -> Promise | None:
        """Remove and return a request's plan, if any."""
        promise = self.by_id.pop(request_id, None)
        self.version += 1
        self.unchecked.pop(request_id, None)
        self.held.pop(request_id, None)
        for node_id in promise.takes if promise else ():
            on_row = self._on_row[node_id]
            del on_row[request_id]
            if not on_row:
                del self._on_row[node_id]
        return promise

    def on(self, node_id: str) -> Sequence[Promise]:
        """Return the plans that use a node or provider."""
        return [self.by_id[ident] for ident in self._on_row.get(node_id, ())]

    def touch(self, node_id: str, until_ms: int = 0) -> None:
        """Flag the plans on a changed supplier for revalidation.

        If the change lasts only until `until_ms`, skip plans that start then or later. Zero means
        permanent.
        """
        for ident in self._on_row.get(node_id, ()):
            if not until_ms or self.by_id[ident].made.start_ms < until_ms:
                self.unchecked[ident] = None

    def touch_all(self) -> None:
        """Flag every plan for revalidation."""
        self.unchecked.update(dict.fromkeys(self.by_id))


def promise_of(made: Promised) -> Promise:
    """Total a plan's resources by supplier and device, over all members."""
    takes: dict[str, dict[str, int]] = {}
    devices: dict[str, dict[int, int]] = {}
    kinds, shares = len(made.demand), len(made.devices) // max(1, made.members)
    for member in range(made.members):
        suppliers = made.suppliers[member * kinds : (member + 1) * kinds]
        for (kind, amount), supplier in zip(made.demand, suppliers, strict=True):
            on_row = takes.setdefault(supplier, {})
            on_row[kind] = on_row.get(kind, 0) + amount
        for device, units in made.devices[member * shares : (member + 1) * shares]:
            on_node = devices.setdefault(made.nodes[member], {})
            on_node[int(device)] = on_node.get(int(device), 0) + units
    return Promise(made, takes, devices)
