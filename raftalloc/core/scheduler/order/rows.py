"""Evaluate the keys of the queue order for many pending requests at once, as columns."""

from dataclasses import dataclass

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare import nominal
from raftalloc.core.scheduler.order import requesters
from raftalloc.core.state.queue.order import FIELD_KEYS, KEYS, ByField
from raftalloc.core.state.queue.pending import OVERDUE
from raftalloc.core.state.root import State


@dataclass(slots=True)
class RequestRows:
    """Pending requests, one per row. Implements `order.Requests`.

    Attributes:
        slots: The bucket of each request. They may repeat.
        agent_numbers: The agent of each request, in `AgentTurns.table`. It is looked up if not given.
        seeks_first: Whether only the first request matters, so that the others may get equal ranks.
    """

    state: State
    slots: Column
    request_ids: Column
    agent_numbers: Column | None = None
    seeks_first: bool = False

    def columns(self) -> list[Column]:
        """Return the keys that may tell these requests apart, the most significant first."""
        return [column for key in KEYS if (column := key(self)) is not None]

    def columns_with_class(self, classes: Column) -> list[Column]:
        """Return every key but arrival, for requests of different classes."""
        columns = self.columns()
        is_overdue = classes == OVERDUE
        if np.count_nonzero(is_overdue):
            columns = [np.where(is_overdue, 0, column) for column in columns]
        return [-classes, *columns]

    def keep(self, is_kept: Mask) -> None:
        """Drop the other rows."""
        self.slots = self.slots[is_kept]
        self.request_ids = self.request_ids[is_kept]
        if self.agent_numbers is not None:
            self.agent_numbers = self.agent_numbers[is_kept]

    def uses_priorities(self) -> bool:
        return self.state.queue.uses_priorities()

    def field(self, key: ByField) -> Column | None:
        by_slot = self.state.queue.buckets.order_fields[FIELD_KEYS.index(key)]
        return by_slot[self.slots] if np.count_nonzero(by_slot) else None

    def nominal_ranks(self) -> Column | None:
        if not nominal.ranks_by_nominal(self.state):
            return None
        return nominal.slot_ranks(self.state)[self.slots]

    def share_ranks(self) -> Column | None:
        if not self.state.queue.uses_shares():
            return None
        if self.seeks_first:
            return requesters.lowest_share_ranks(self.state, self.slots)
        return requesters.share_ranks(self.state, self.slots)

    def turn_part(self, index: int) -> Column | None:
        turns = self.state.queue.turns
        by_agent: Column = turns.table[index]
        if len(turns.waiting) <= 1 or not np.count_nonzero(by_agent):
            return None
        if self.agent_numbers is None:
            self.agent_numbers = self._find_agent_numbers()
        return by_agent[self.agent_numbers]

    def _find_agent_numbers(self) -> Column:
        queue = self.state.queue
        numbers = queue.buckets.agent[self.slots]
        is_behind_head = self.request_ids != queue.buckets.head[self.slots]
        for row in is_behind_head.nonzero()[0].tolist():
            numbers[row] = queue.requests[self.request_ids.item(row)].agent_number
        return numbers


def sort_rows(*columns: Column) -> Column:
    """Return the indexes that sort rows by several keys, the most significant first."""
    work.spend(10 + len(columns[0]) // 10)
    return np.lexsort(columns[::-1])


def dense_ranks(*columns: Column) -> Column:
    """Rank rows from 0 by several keys, the most significant first. Equal rows get equal ranks."""
    order = sort_rows(*columns)
    is_step = np.zeros(len(order), np.bool_)
    for column in columns:
        in_order = column[order]
        is_step[1:] |= in_order[1:] != in_order[:-1]
    ranks = np.empty(len(order), np.int64)
    ranks[order] = is_step.cumsum()
    return ranks
