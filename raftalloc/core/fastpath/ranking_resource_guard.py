"""Check that a fast-path run changes neither which supplies are tight, nor any share of a tight supply.

Either could reorder the queue. `scheduler.order.ranking_resources` defines supply, tight and profile.
"""

from collections.abc import Iterable
from itertools import compress
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.fairshare.ranking_resources import ALLOCATION_COUNT
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.model.quantities import FLEET_AMOUNT_MAX, KINDS_MAX
from raftalloc.core.scheduler.order.ranking_resources import index as resource_index
from raftalloc.core.scheduler.order.ranking_resources.profiles import select_tight
from raftalloc.core.scheduler.order.ranking_resources.supplies import (
    Cards,
    Headroom,
    Nodes,
    Supply,
    count_fitting,
)
from raftalloc.core.state.root import State

_GUARDED_MAX: Final = 16
_SUM_MAX: Final = FLEET_AMOUNT_MAX // KINDS_MAX
"""The amounts of a run are still unchecked, and must not overflow."""


class RankingResourceGuard(NamedTuple):
    """The result of `check`."""

    holds: bool  # Whether the ranking resources stay the same throughout the run.
    guarded_nodes: tuple[int, ...] = ()  # `holds` assumes that the run grants nothing on these.


class _UsageChange(NamedTuple):
    """The grants or the releases of a run: the totals by kind, and the quotas that they are under."""

    totals: Column
    quotas: dict[int, None]

    def affects(self, supply: Supply) -> bool:
        if isinstance(supply, Headroom) and supply.limit.row not in self.quotas:
            return False
        return any(map(self.totals.item, supply.kinds))

    def bound(self, supply: Supply) -> Column | int:
        """Return, for each need, an upper bound on the change in how many members fit in a supply."""
        if not self.affects(supply):
            return 0
        if isinstance(supply, Cards):  # A share can spoil a whole card.
            return FLEET_AMOUNT_MAX
        # Rounding adds at most one member on each supplier.
        suppliers: int = min(self.totals.item(ALLOCATION_COUNT), supply.free.shape[1])
        members: Column = (-(-self.totals[supply.kinds, None] // supply.amounts)).sum(axis=0)
        return members + suppliers


def check(state: State, run: Run) -> RankingResourceGuard:
    """Find the least and most times that each need can fit during a run. Both must give the same tight supplies."""
    if not (_has_rivals(state, run) and (index := resource_index.current(state)).live):
        return RankingResourceGuard(holds=True)
    inputs = run.inputs
    if int(inputs.amounts.max(initial=0)) * len(inputs.amounts) > _SUM_MAX:
        return RankingResourceGuard(holds=False)
    taken = _summarize(state, inputs.quotas, inputs.kinds, inputs.amounts)
    freed = _summarize_releases(state, run)
    needed = work.counted(index.needed, 5)
    supplies = [each for each in needed if taken.affects(each) or freed.affects(each)]
    if any(supply in index.tight for supply in supplies):
        return RankingResourceGuard(holds=False)
    if not index.times_max and all(isinstance(supply, Nodes) for supply in supplies):
        return RankingResourceGuard(holds=True)
    profiles = index.profiles
    profiles.recount(state, index.needed)
    least, most = profiles.times.copy(), profiles.times.copy()
    for supply in work.counted(supplies, 40):
        least[supply.positions] = (supply.counts - taken.bound(supply)).clip(0) // supply.members
        most[supply.positions] = (supply.counts + freed.bound(supply)) // supply.members
    parts = profiles.parts[:, [profile.number for profile in index.live]]
    is_doubtful = _may_change(least[parts], most[parts])
    if run.is_gang or not is_doubtful.any():  # The kernel must not stop within a gang.
        return RankingResourceGuard(holds=not is_doubtful.any())
    nodes = dict.fromkeys(profile.nodes for profile in compress(index.live, is_doubtful))
    # Keep the run off enough nodes that they fit each request as often as its other supplies do.
    enough = int(most[parts[1:, is_doubtful]].min(axis=0).max())
    guarded = _guard_emptiest(state, nodes, min(enough, _GUARDED_MAX), least)
    if _may_change(least[parts], most[parts]).any():
        return RankingResourceGuard(holds=False)
    return RankingResourceGuard(holds=True, guarded_nodes=guarded)


def _has_rivals(state: State, run: Run) -> bool:
    if not resource_index.applies(state):
        return False
    names = (state.quotas.names[row] for row in dict.fromkeys(run.inputs.quotas.tolist()))
    is_queued = state.queue.buckets.has_agent_type
    return resource_index.may_exist(state) or not all(map(is_queued, names))


def _may_change(least: Column, most: Column) -> Mask:
    """Select the profiles in which a supply may become or cease to be tight. Line 0 is for nodes."""
    may_change: Mask = np.zeros(least.shape[1], np.bool_)
    for line in range(1, len(least)):
        is_this_supply = np.arange(len(least))[:, None] == line
        when_amplest = select_tight(np.where(is_this_supply, most, least))[line - 1]
        when_scarcest = select_tight(np.where(is_this_supply, least, most))[line - 1]
        may_change |= when_amplest != when_scarcest
    return may_change


def _guard_emptiest(
    state: State, supplies: Iterable[Supply | None], count: int, least: Column
) -> tuple[int, ...]:
    """Choose the nodes that `best_fit` uses last, and raise the lower bounds to what fits on them."""
    guarded: list[int] = []
    for supply in work.counted(supplies, 50):
        if isinstance(supply, Nodes):
            has_room = (supply.free >= supply.amounts.min(axis=1, keepdims=True)).all(axis=0)
            emptiest = np.lexsort((state.fleet.matrix.score[supply.rows], has_room))[::-1][:count]
            times = count_fitting(supply.free[:, emptiest], supply.amounts) // supply.members
            least[supply.positions] = np.maximum(least[supply.positions], times)
            guarded += supply.rows[emptiest].tolist()
    return tuple(guarded)


def _summarize_releases(state: State, run: Run) -> _UsageChange:
    rows = state.allocations.find_rows(run.inputs.allocation_ids)
    rows = np.unique(rows[rows >= 0])
    columns = state.allocations.table.columns
    width = columns["kind_count"][rows].max(initial=0)
    kinds, amounts = columns["kinds"][rows, :width], columns["amounts"][rows, :width]
    return _summarize(state, columns["quota"][rows], kinds.ravel(), amounts.ravel())


def _summarize(state: State, quotas: Column, kinds: Column, amounts: Column) -> _UsageChange:
    totals = np.zeros(KINDS_MAX + 1, np.int64)
    np.add.at(totals, kinds, amounts)
    totals[ALLOCATION_COUNT] = len(quotas)
    leaves = work.counted(dict.fromkeys(quotas.tolist()), 3)
    return _UsageChange(totals, {row: None for leaf in leaves for row in state.quotas.chain(leaf)})
