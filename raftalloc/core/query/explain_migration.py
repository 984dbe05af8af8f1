"""Explain where an allocation would migrate, or why it cannot.

A migration is explained as a new request with one extra filter, `ELSEWHERE`. If the allocation or
the target node rules it out regardless of capacity, that is the only blocker reported.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

from raftalloc.core.decide.migration import as_request, hindrance, others
from raftalloc.core.model import rejections
from raftalloc.core.model.events import Queued
from raftalloc.core.model.records import MUST_WAIT, READY, Blocker, Certificate, Change, Explanation
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.query.blockers import certify
from raftalloc.core.query.explain import explain_queued
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State

ELSEWHERE: Final = "ELSEWHERE"
"""Blocker code: every suitable node is the source, or is not the requested target."""


@dataclass(frozen=True, slots=True)
class MoveExplained:
    """A migration's replacement request, predicted result and blocker sets.

    `allowed_nodes` is the `(rows,)` target mask, or None if placement was not attempted.
    """

    request: Queued
    explanation: Explanation
    certificate: Certificate
    among: Mask | None = None


def explain_move(
    state: State, allocation_id: int, leaving: str, to: str = ""
) -> MoveExplained | None:
    """Explain a migration off node or provider `source`; return None if the ID is not live."""
    row = state.leases.row(allocation_id)
    if row < 0:
        return None
    request = as_request(state, row)
    left, where = state.fleet.row(leaving), to or leaving
    is_of_node = left < 0 or bool(state.fleet.is_node[left])
    refused = hindrance(state, row, to) if is_of_node else None
    if refused is not None:
        return MoveExplained(request, *_ruled_out(state, refused))
    among = others(state, left, to)
    told, proof = explain_queued(state, request, among=among), certify(state, request, among)
    sets = tuple(tuple(_named(each, where) for each in blockers) for blockers in proof.sets)
    told = replace(told, blockers=tuple(_named(each, where) for each in told.blockers))
    return MoveExplained(request, told, replace(proof, sets=sets), among)


def _named(blocker: Blocker, where: str) -> Blocker:
    return replace(blocker, subject=where) if blocker.code == ELSEWHERE else blocker


def _ruled_out(state: State, refused: Rejection) -> tuple[Explanation, Certificate]:
    """Report a single blocker, with a remedy if the target node is not ready."""
    blocker = Blocker(refused.code, refused.subject, "", 1, 0)
    is_state = refused.code == rejections.NODE_STATE
    changes = (Change(READY, refused.subject, "", 1),) if is_state else ()
    told = Explanation(MUST_WAIT, (blocker,), state.fleet.node_count, (), 0, "", 0)
    return told, Certificate(((blocker,),), changes)
