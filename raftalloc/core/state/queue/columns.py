"""The fields that order pending requests, as arrays. Derived from the requests."""

from typing import NamedTuple

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Queued


class OrderFields(NamedTuple):
    """One array per field, with the requests in no particular order.

    Attributes:
        slot: The index of the request's bucket in the arrays of `QueueBuckets`.
        level: Priority classes gained by ageing.
        behind: The preemptor that a requeued victim must not overtake, or 0.
        agent: The number of its agent in `AgentTurns.table`.
    """

    request_id: Column
    slot: Column
    queued_ms: Column
    level: Column
    behind: Column
    agent: Column
    deadline_ms: Column


class QueueColumns:
    """A dense (fields, requests) table with O(1) updates. `rows` maps a request ID to its index."""

    def __init__(self) -> None:
        self.rows: dict[int, int] = {}
        self._table: Column = np.zeros((len(OrderFields._fields), 64), np.int64)

    def put(self, queued: Queued, slot: int, queued_ms: int, level: int, agent: int) -> None:
        """Add or update a request."""
        request_id = queued.request_id
        row = self.rows.setdefault(request_id, len(self.rows))
        if row == self._table.shape[1]:
            self._table = np.hstack([self._table, np.zeros_like(self._table)])
        self._table[:, row] = (
            request_id,
            slot,
            queued_ms,
            level,
            queued.behind,
            agent,
            queued.deadline_ms,
        )

    def remove(self, request_id: int) -> None:
        """Remove a request, moving the last one into its place."""
        row = self.rows.pop(request_id)
        last_row = len(self.rows)
        if row < last_row:
            self._table[:, row] = self._table[:, last_row]
            moved_id = self._table.item(0, row)
            self.rows[moved_id] = row

    def fields(self) -> OrderFields:
        """Return views that are valid until the next change."""
        return OrderFields(*self._table[:, : len(self.rows)])
