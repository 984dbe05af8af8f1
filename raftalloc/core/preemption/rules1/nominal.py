"""Keep priority preemption from taking another quota's nominal amount.

A victim's quota may lose only what it borrows, at every level of the tree that it does not share
with the request. For example, a quota with a nominal amount of 4 CPUs uses 6. An allocation of 2
CPUs may be preempted, but not one of 3, nor two of 2 together.

`BorrowingOverlay.borrowed` is signed: usage minus the nominal amount. It is 2 in the example, and
would be -1 after the loss of 3. A *position* is one level on a quota's path in the tree.
"""

from collections.abc import Sequence

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fairshare.borrowers import BorrowingOverlay, TreePath, common_prefix_length
from raftalloc.core.model.events import Queued
from raftalloc.core.placement.demand import Demand
from raftalloc.core.preemption.eligibility import in_victim_order
from raftalloc.core.state.root import State


def filter_borrowed(
    state: State, queued: Queued, demand: Demand, rows: Column, *, cumulative: bool = False
) -> Column:
    """Drop candidates whose loss would put another quota below its nominal amount.

    This applies to every requested kind, since the owner would reclaim the loss and could start an
    endless preemption cycle.

    By default candidates are tested separately, so check the chosen set with
    `preserves_nominal_quotas`. With `cumulative`, they are taken lowest priority and youngest first,
    and all results can be preempted together.
    """
    borrowing = BorrowingOverlay(state)
    quota = state.quotas.charged_row(queued.agent_type)
    # Count other requests' preemptions as complete, so that no borrowed amount is taken twice.
    borrowing.apply_pending_preemptions(queued.request_id)
    eligible: list[int] = []
    for row in in_victim_order(state, rows).tolist():
        parts = _requested_parts(state, row, demand)
        positions = _divergent_path(state, borrowing, quota, row)
        if all(
            borrowing.borrowed(position, kind) >= amount
            for kind, amount in parts
            for position in positions
        ):
            eligible.append(row)
            if cumulative:
                borrowing.charge(state.allocations.get(row, "quota"), parts, sign=-1)
    return np.array(sorted(eligible), np.int64)


def preserves_nominal_quotas(
    state: State, queued: Queued, demand: Demand, victims: Sequence[int]
) -> bool:
    """Return whether other quotas keep their nominal amount of every requested kind."""
    borrowing = BorrowingOverlay(state)
    quota = state.quotas.charged_row(queued.agent_type)
    borrowing.apply_pending_preemptions(queued.request_id)
    for row in victims:
        victim_quota = state.allocations.get(row, "quota")
        borrowing.charge(victim_quota, _requested_parts(state, row, demand), sign=-1)
    # With the victims refunded, a negative amount means that a level is below its nominal amount.
    return all(
        borrowing.borrowed(position, kind) >= 0
        for row in victims
        for kind, _ in _requested_parts(state, row, demand)
        for position in _divergent_path(state, borrowing, quota, row)
    )


def _divergent_path(state: State, borrowing: BorrowingOverlay, quota: int, row: int) -> TreePath:
    """Return the part of an allocation's quota path that it does not share with `quota`.

    For root/a/x and an allocation in root/b/y, that is (b, y). It is empty for `quota`'s own
    allocations, so they always pass.
    """
    requester_path = borrowing.path(quota)
    victim_path = borrowing.path(state.allocations.get(row, "quota"))
    return victim_path[common_prefix_length(requester_path, victim_path) :]


def _requested_parts(state: State, row: int, demand: Demand) -> list[tuple[int, int]]:
    """Return an allocation's `(column, amount)` pairs for the requested kinds."""
    requested = dict(demand.parts)
    return [(kind, amount) for kind, amount, _ in state.allocations.parts(row) if kind in requested]
