"""Count all usage towards shares. The rule `contested_shares` replaces this with `contested`."""

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.model.events import Queued
from raftalloc.core.state.quotas.usage_history import Amounts
from raftalloc.core.state.root import State

DEPENDS_ON_OTHERS = False


def counted_usage(_state: State, _row: int, usage: Amounts, _unit: int) -> Amounts:
    return usage


def counts_kind(_state: State, _row: int, _kind: int) -> bool:
    return True


def refresh(state: State) -> None:
    state.caches.shares.is_contest_stale = False


def assuming_request(state: State, _queued: Queued) -> State:
    return state


def pool_usage(state: State, _row: int) -> Column:
    return np.zeros(len(state.kinds), np.int64)


def pool_owners(_state: State, _fleet_row: int) -> list[int]:
    return []
