"""Allocator.List, and Get of many: what lives and waits, as messages or as columns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import Held
from raftalloc.errors import InvalidRequest
from raftalloc.server import checks, render
from raftalloc.server.checks import PAGE_MAX
from raftalloc.server.forms import BATCH_MAX
from raftalloc.server.render_columns import fill_columns

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.records import Waiting
    from raftalloc.core.state.root import State

_STATES: Final = (
    types_pb2.Allocation.STATE_UNSPECIFIED,
    types_pb2.Allocation.STATE_LIVE,
    types_pb2.Allocation.STATE_WAITING,
)


def get_many(state: State, ids: Sequence[int]) -> allocator_pb2.GetResponse:
    """What lives or waits of these, as columns."""
    checks.at_most("ids", ids, BATCH_MAX)
    wanted = np.fromiter(ids, np.int64, len(ids))
    if (wanted <= 0).any():
        checks.required_identifier("ids", int(wanted.min()))
    rows = state.leases.rows_of(wanted)
    others = np.flatnonzero(rows < 0).tolist()
    waits = dict.fromkeys(ids[place] for place in others)
    known = {one.request_id: one for one in views.waiting_among(state, waits)}
    waiting = [(place, known[ids[place]]) for place in others if ids[place] in known]
    answer = allocator_pb2.GetResponse(index=state.index)
    fill_columns(answer.columns, state, wanted, rows, waiting)
    return answer


def page(state: State, request: allocator_pb2.ListRequest) -> allocator_pb2.ListResponse:
    """Live and waiting, in order of id."""
    if request.state not in _STATES:
        problem = f"{request.state} is not LIVE or WAITING"
        raise InvalidRequest("state", problem, "ask Events.History for what has ended")
    limit = checks.page_size(request.page_size, BATCH_MAX if request.in_columns else PAGE_MAX)
    live, waiting = _found(state, request, limit + 1)
    live_ids = state.leases.table.columns["id"][live]
    ids = np.concatenate([live_ids, np.array([one.request_id for one in waiting], np.int64)])
    order = ids.argsort(kind="stable")
    end = min(limit, len(order))
    # A request of which some members started has the id of its first: both rows go on one page.
    while end < len(order) and ids[order[end]] == ids[order[end - 1]]:
        end += 1
    more, order = end < len(order), order[:end]
    answer = allocator_pb2.ListResponse(
        next_page_after=ids.item(order[-1]) if more else 0, index=state.index
    )
    rows = np.concatenate([live, np.full(len(waiting), -1)])[order]
    its_waiting = [
        (place, waiting[order.item(place) - len(live)])
        for place in np.flatnonzero(rows < 0).tolist()
    ]
    if request.in_columns:
        fill_columns(answer.columns, state, ids[order], rows, its_waiting)
    else:
        answer.allocations.extend(_messages(state, rows, its_waiting))
    return answer


def _messages(
    state: State, rows: Column, waiting: list[tuple[int, Waiting]]
) -> Iterator[types_pb2.Allocation]:
    held, its_waiting = Held(state, rows[rows >= 0]), iter(waiting)
    positions = iter(range(len(held)))
    for row in rows.tolist():
        if row < 0:
            yield render.waiting(next(its_waiting)[1])
        else:
            yield render.allocation(held.record(next(positions)))


def _found(
    state: State, request: allocator_pb2.ListRequest, limit: int
) -> tuple[Column, list[Waiting]]:
    """Up to `limit` of each sort behind page_after, by id: rows of what lives, and what waits."""
    after = checks.identifier("page_after", request.page_after)
    request_id = checks.identifier("request_id", request.request_id)
    agent_id = checks.name("agent_id", request.agent_id)
    agent_type = checks.name("agent_type", request.agent_type)
    workflow_id = checks.name("workflow_id", request.workflow_id)
    node_id = checks.name("node_id", request.node_id)
    live: Column = np.zeros(0, np.int64)
    waiting: list[Waiting] = []
    if request.state != types_pb2.Allocation.STATE_WAITING:
        live = views.live_rows(
            state,
            agent_id=agent_id,
            agent_type=agent_type,
            workflow_id=workflow_id,
            node_id=node_id,
            request_id=request_id,
            after=after,
            limit=limit,
        )
    if request.state != types_pb2.Allocation.STATE_LIVE and not node_id:
        waiting = views.waiting_requests(
            state,
            agent_id=agent_id,
            agent_type=agent_type,
            workflow_id=workflow_id,
            request_id=request_id,
            after=after,
            limit=limit,
        )
    return live, waiting
