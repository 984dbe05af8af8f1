"""Choose, by the rules version, which usage counts towards a share."""

from typing import Protocol

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare import contested, rules4
from raftalloc.core.model.events import Queued
from raftalloc.core.state.quotas.usage_history import Amounts
from raftalloc.core.state.root import State


class Counting(Protocol):
    """The interface of `rules4` and of `contested`, which documents it."""

    DEPENDS_ON_OTHERS: bool

    def counted_usage(self, state: State, row: int, usage: Amounts, unit: int, /) -> Amounts: ...
    def counts_kind(self, state: State, row: int, kind: int, /) -> bool: ...
    def refresh(self, state: State, /) -> None: ...
    def assuming_request(self, state: State, queued: Queued, /) -> State: ...
    def pool_usage(self, state: State, row: int, /) -> Column: ...
    def pool_owners(self, state: State, fleet_row: int, /) -> list[int]: ...


def of(state: State) -> Counting:
    if state.rules.contested_shares:
        return contested
    return rules4
