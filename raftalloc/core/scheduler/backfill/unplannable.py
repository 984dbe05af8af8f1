"""Keep a failed start search from being repeated until its result can differ.

`Caches.unplannable` lists the requests that would not fit even after every known end, and after the
allocations that they may await. Of all releases, only that of an allocation without a known end
adds to this long-term capacity.

For example, a request needs all 8 cores of a node on which a service without an end holds 2. No
search can succeed until that service is released, however many timed jobs end.
"""

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.scheduler.backfill.open_ended import lacks_duration
from raftalloc.core.scheduler.order.overtaking import started_later
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.root import State


def is_outranked(state: State, pending: PendingRequest, rows: Column) -> Mask:
    """Select the allocations that a request may await in a hold although it is not overdue."""
    is_lower = state.allocations.table.columns["priority"][rows] < pending.queued.priority
    selected: Mask = is_lower | started_later(state, pending, rows)
    return selected


def may_enable_plan(state: State, rows: Column) -> Mask:
    """Select the allocations whose release, with that of the others, may make a request plannable.

    The mask may have false positives, which only cost a search.
    """
    buckets = state.queue.buckets
    requests = state.queue.requests
    columns = state.allocations.table.columns
    # Select those without an end time. A victim has a deadline instead, but is included because the
    # search does not always count on it.
    may_enable = lacks_duration(state, rows)
    ending = rows[may_enable]
    if not len(ending):
        return may_enable
    # Skip any cached request that has left the queue.
    unplannable = list(filter(None, map(requests.get, state.caches.unplannable)))
    slots = np.array([pending.slot for pending in unplannable])
    if not len(slots):
        return may_enable
    slots = slots[_providers_suffice(state, slots, ending, unplannable)]
    if buckets.provider_needs(slots).any():
        return may_enable  # The check below covers only the demand on nodes.
    nodes, node_indexes = np.unique(columns["node"][ending], return_inverse=True)
    free = _long_term_free(state, nodes, ending, unplannable)
    # For each node: whether one member of some unplannable request would fit.
    fits = np.zeros(len(nodes), np.bool_)
    for need in work.counted(buckets.node_needs(slots), 5 + len(nodes) // 50):
        kinds = np.flatnonzero(need)
        fits |= (free[:, kinds] >= need[kinds]).all(axis=1)
    fits &= nodes >= 0  # -1 stands for the allocations without a node.
    # Keep only those on a node where some unplannable request could then fit.
    may_enable[may_enable] = fits[node_indexes]
    return may_enable


def _providers_suffice(
    state: State, slots: Column, ending: Column, unplannable: list[PendingRequest]
) -> Mask:
    """Select the bucket slots for which some provider of each needed kind may get enough free."""
    needs = state.queue.buckets.provider_needs(slots)
    if not needs.any():
        return np.ones(len(slots), np.bool_)
    providers = np.array(sorted(state.fleet.providers()), np.int64)
    most_free = _long_term_free(state, providers, ending, unplannable).max(axis=0, initial=0)
    suffices: Mask = (needs <= most_free[: needs.shape[1]]).all(axis=1)
    suffices |= state.queue.buckets.has_alternatives[slots] != 0  # `needs` omits those.
    return suffices


def _is_open_ended(state: State, rows: Column) -> Mask:
    columns = state.allocations.table.columns
    is_open: Mask = lacks_duration(state, rows) & (columns["preempt_ms"][rows] == 0)
    return is_open


def _long_term_free(
    state: State, nodes: Column, ending: Column, unplannable: list[PendingRequest]
) -> Column:
    """Return an upper bound on the `(nodes, kinds)` capacity that can become free.

    Only open-ended allocations stay, unless they are in `ending` or one of the requests may await them.
    `nodes` are sorted fleet rows, of either nodes or providers.
    """
    allocations = state.allocations
    gone = dict.fromkeys(ending.tolist())
    on_nodes = map(allocations.supplier_index.rows, work.counted(nodes.tolist(), 5))
    # An allocation can use several providers.
    staying = dict.fromkeys(row for node_rows in on_nodes for row in node_rows if row not in gone)
    rows = np.array(list(staying), np.int64)
    # A draw uses a reservation's capacity. Leaving draws out keeps the result an upper bound.
    is_draw = allocations.table.columns["reservation_id"][rows] != 0
    stays = _is_open_ended(state, rows) & ~is_draw
    if state.rules.ranked_holds:
        oldest = min(unplannable, key=lambda pending: pending.queued.request_id)
        highest = max(unplannable, key=lambda pending: pending.queued.priority)
        stays &= ~is_outranked(state, oldest, rows) & ~is_outranked(state, highest, rows)
    if not state.fleet.is_node[nodes].all():
        stays &= (
            allocations.table.columns["replaces"][rows] == 0
        )  # It shares its original's providers.
    _, kinds, amounts, suppliers, _ = allocations.all_parts(rows[stays])
    on_node = np.isin(suppliers, nodes)
    free = state.fleet.matrix.capacity[nodes]
    cells = nodes.searchsorted(suppliers[on_node]), kinds[on_node]
    np.subtract.at(free, cells, amounts[on_node])
    return free
