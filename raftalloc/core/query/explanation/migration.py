"""Explain where an allocation would migrate, or why it cannot.

A migration is explained as a new request with one extra filter, `ELSEWHERE`. If the allocation or
the target node rules it out regardless of capacity, that is the only blocker reported.
"""

from dataclasses import dataclass, replace
from typing import Final

from raftalloc.core.columnar.columns import Mask
from raftalloc.core.decide.migration.moves import (
    check_allocation,
    check_migratable,
    place_replacement,
    target_mask,
)
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.records import (
    FITS_NOW,
    MUST_WAIT,
    READY,
    Blocker,
    BlockerSets,
    Change,
    Explanation,
)
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query.explanation.blockers import find_blocker_sets
from raftalloc.core.query.explanation.explain import explain_queued
from raftalloc.core.quota.grant_changes import affordable_nodes
from raftalloc.core.scheduler.capacity_waits.replacements import (
    build_moving_request,
    build_replacement_request,
)
from raftalloc.core.state.root import State

ELSEWHERE: Final = "ELSEWHERE"
"""Blocker code: every suitable node is the source, or is not the requested target."""


@dataclass(frozen=True, slots=True)
class MigrationExplanation:
    """A migration's replacement request, predicted result and blocker sets.

    `allowed_nodes` is the `(rows,)` target mask, or None if placement was not attempted.
    """

    request: Queued
    explanation: Explanation
    blocker_sets: BlockerSets
    allowed_nodes: Mask | None = None


def explain_move(
    state: State, allocation_id: int, source: str, to: str = ""
) -> MigrationExplanation | None:
    """Explain a migration off node or provider `source`; return None if the ID is not live."""
    row = state.allocations.row(allocation_id)
    if row < 0:
        return None
    request = build_replacement_request(state, row)
    source_row = state.fleet.row(source)
    node_id = to or source
    source_is_node = source_row < 0 or bool(state.fleet.is_node[source_row])
    rejection = check_migratable(state, row, to) if source_is_node else check_allocation(state, row)
    if rejection is not None:
        return MigrationExplanation(request, *_explain_rejection(state, rejection))
    allowed_nodes = target_mask(state, source_row, to)
    if reservation_id := state.allocations.get(row, "reservation_id"):
        request = replace(request, reservation_id=reservation_id)
        return MigrationExplanation(request, *_explain_draw(state, row, allowed_nodes))
    result = place_replacement(state, row, allowed_nodes)
    if isinstance(result, Rejection) and result.code == rejections.BUDGET_EXCEEDED:
        return MigrationExplanation(request, *_explain_rejection(state, result))
    allowed_nodes = affordable_nodes(state, row, allowed_nodes)
    moving = build_moving_request(state, row)
    explanation = explain_queued(state, moving, allowed_nodes=allowed_nodes)
    analysis = find_blocker_sets(state, moving, allowed_nodes)
    sets = tuple(
        tuple(_with_node_id(blocker, node_id) for blocker in blockers) for blockers in analysis.sets
    )
    explanation = replace(
        explanation,
        blockers=tuple(_with_node_id(blocker, node_id) for blocker in explanation.blockers),
    )
    return MigrationExplanation(request, explanation, replace(analysis, sets=sets), allowed_nodes)


def _explain_draw(state: State, row: int, allowed_nodes: Mask) -> tuple[Explanation, BlockerSets]:
    """Explain a draw that follows its reservation, and so has no choice of node."""
    result = place_replacement(state, row, allowed_nodes)
    if isinstance(result, Rejection):
        return _explain_rejection(state, result)
    (chosen,) = state.fleet.ids_for_rows([result[1].node])
    return Explanation(FITS_NOW, (), state.fleet.node_count, (), 1, chosen, 0), BlockerSets((), ())


def _with_node_id(blocker: Blocker, node_id: str) -> Blocker:
    return replace(blocker, subject=node_id) if blocker.code == ELSEWHERE else blocker


def _explain_rejection(state: State, rejection: Rejection) -> tuple[Explanation, BlockerSets]:
    """Report a single blocker, with a remedy if the target node is not ready."""
    blocker = Blocker(rejection.code, rejection.subject, "", 1, 0)
    target_unready = rejection.code == rejections.NODE_STATE
    changes = (Change(READY, rejection.subject, "", 1),) if target_unready else ()
    explanation = Explanation(MUST_WAIT, (blocker,), state.fleet.node_count, (), 0, "", 0)
    return explanation, BlockerSets(((blocker,),), changes)
