"""Let the limits and budgets on a kind cover its subtypes, under the rule `kinds_cover_subtypes`.

A quota that limits `disk` gets the same limit on the sum `disk.*`, unless it names that too. A budget
adds up the columns. All of this is derived from the settings, and none of it is stored.
"""

from raftalloc.core import work
from raftalloc.core.evolve import invalidation, spending
from raftalloc.core.model.resources.sum_kinds import sum_kind_of
from raftalloc.core.state.root import State


def index_subtypes(state: State) -> bool:
    """Point limits and budgets at the present subtypes. Return whether those have changed."""
    kinds = state.kinds
    covered = kinds.with_subtypes() if state.rules.kinds_cover_subtypes else {}
    sums = {column: kinds.column(sum_kind_of(kinds.names[column])) for column in covered}
    sums = {column: total for column, total in sums.items() if total >= 0}
    if (covered, sums) == (state.budgets.covered_columns, state.quotas.sum_columns):
        return False
    state.budgets.covered_columns = covered
    state.quotas.set_sum_columns(sums, kinds.columns)
    return True


def on_kinds_changed(state: State) -> None:
    """Handle a kind that is defined, or that joins or leaves a sum."""
    if not index_subtypes(state):
        return
    for row in work.counted(state.budgets.by_row, 3):
        state.budgets.update_rates(row, state.quotas.used.item, state.now_ms)
    spending.recount(state, state.budgets.by_row)
    invalidation.on_quota_changed(state, 0, affects_others=True)
