"""Why a live allocation moves to where it does, or why it cannot: `explain` and `certificates`, of a migration.

What migrates asks for its demand once more, away from the node that it leaves; so beside the filters of every request
there is one more, ELSEWHERE. Where the allocation itself, or the node that is named, rules a migration out, no room
would help: the proof is that one reason.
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
"""The code of the blocker: every node that would do is the one that is left, or not the one that is named."""


@dataclass(frozen=True, slots=True)
class MoveExplained:
    """The request that a migration is, what becomes of it, and the proof where it comes to nothing.

    among: (rows,) where it may go; None where that is not the question.
    """

    request: Queued
    explanation: Explanation
    certificate: Certificate
    among: Mask | None = None


def explain_move(
    state: State, allocation_id: int, leaving: str, to: str = ""
) -> MoveExplained | None:
    """As of now; None: nothing of that id is live. leaving: the node or provider that it is to leave."""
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
    """One reason, and what would lift it: a named node that is not ready can be made so."""
    blocker = Blocker(refused.code, refused.subject, "", 1, 0)
    is_state = refused.code == rejections.NODE_STATE
    changes = (Change(READY, refused.subject, "", 1),) if is_state else ()
    told = Explanation(MUST_WAIT, (blocker,), state.fleet.node_count, (), 0, "", 0)
    return told, Certificate(((blocker,),), changes)
