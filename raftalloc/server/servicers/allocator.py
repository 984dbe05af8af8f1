"""The Allocator service: request, change, look up and explain allocations."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.model import records
from raftalloc.core.model.commands import Asked, OpenSession
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import Held
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server import validation
from raftalloc.server.auth import Roles
from raftalloc.server.convert import (
    allocate_batch,
    batch_request,
    batch_response,
    explain,
    requests,
    responses,
)
from raftalloc.server.convert.batch_response import fill_columns
from raftalloc.server.convert.request_cache import BATCH_MAX, Forms
from raftalloc.server.convert.responses import allocate_response
from raftalloc.server.servicers.writer import Writer
from raftalloc.server.status import INDEX, rejected
from raftalloc.server.validation import PAGE_MAX
from raftalloc.service.reads.estimates import estimate_of

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from google.protobuf.message import Message

    from raftalloc.core.columnar.columns import Column
    from raftalloc.core.model.records import Waiting
    from raftalloc.core.state.root import State
    from raftalloc.server.convert.placement import Preference
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.historical import PastReads
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.reads.estimates import Estimating
    from raftalloc.service.reads.history import Queries

EVENTS_MAX: Final = 1 << 30
_STATES: Final = (
    types_pb2.Allocation.STATE_UNSPECIFIED,
    types_pb2.Allocation.STATE_LIVE,
    types_pb2.Allocation.STATE_WAITING,
)


class AllocatorServicer:
    """See protos/raftalloc/api/v1/allocator.proto. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(
        self,
        *,
        engine: Engine,
        writer: Writer,
        queries: Queries,
        default_policy: Preference,
        estimates: Estimating,
        past: PastReads | None = None,
        roles: Roles | None = None,
    ) -> None:
        """Create the servicer. Explaining past decisions requires `historical`."""
        self._engine = engine
        self._writer = writer
        self._queries = queries
        self._default_policy = default_policy
        self._forms = Forms(default_policy)
        self._estimates = estimates
        self._past = past
        self._roles = roles or Roles()
        writer.add_handlers(self, "Allocator")

    async def OpenSession(
        self, request: allocator_pb2.OpenSessionRequest, call: Call
    ) -> allocator_pb2.OpenSessionResponse:
        """Open an idempotency session."""
        requests.no_surplus(request)
        origin = requests.keyed_origin(call.principal, "key", request.key)
        asked = Asked(OpenSession(), origin)
        answer = await self._writer.submit([asked], call)
        outcome = self._writer.unless_rejected(asked, answer.outcomes[0])
        return allocator_pb2.OpenSessionResponse(session=outcome.subject, index=outcome.index)

    async def Allocate(
        self, request: allocator_pb2.AllocateRequest, call: Call
    ) -> allocator_pb2.AllocateResponse:
        """Grant, queue or reject one request."""
        self._roles.check((request,), call.principal)
        asked = self._forms.asked(request, call.principal)
        answer = await self._writer.submit([asked], call)
        return allocate_response(self._engine.state, asked, answer, 0)

    async def AllocateBatch(self, request: Message, call: Call) -> object:
        """Submit many requests in one log entry. See `convert.allocate_batch`."""
        requests = allocate_batch.read(request, call.principal, self._forms, self._roles)
        answer = await self._writer.submit(requests.rows.asked, call)
        return allocate_batch.answer_of(
            requests, batch_response.answer_of(self._engine.state, requests.rows, answer)
        )

    async def Apply(self, request: object, call: Call) -> allocator_pb2.ApplyResponse:
        """Submit a columnar batch in one log entry. See `convert.batch_request`."""
        rows = batch_request.read(request, call.principal, self._forms, self._roles)
        answer = await self._writer.submit(rows.asked, call) if rows.asked else None
        message = batch_response.answer_of(self._engine.state, rows, answer)
        for each, number in batch_response.lacking(message, rows):
            try:
                each.renew.allocation.CopyFrom(await self._found(number))
            except Rejected as error:
                each.failure.CopyFrom(batch_response.failure(error))
        return message

    async def AllocateStream(self, request: object, call: Call) -> None:
        """Fill the RPC table's slot. The dispatcher splits the stream into unary calls."""
        raise AssertionError("AllocateStream must be handled by the dispatcher")

    async def Renew(
        self, request: allocator_pb2.RenewRequest, call: Call
    ) -> allocator_pb2.RenewResponse:
        """Extend a lease."""
        asked = self._writer.asked(requests.renew(request), request.idempotency, call)
        allocation, index = await self._changed(asked, request.allocation_id, call)
        return allocator_pb2.RenewResponse(allocation=allocation, index=index)

    async def Resize(
        self, request: allocator_pb2.ResizeRequest, call: Call
    ) -> allocator_pb2.ResizeResponse:
        asked = self._writer.asked(requests.resize(request), request.idempotency, call)
        allocation, index = await self._changed(asked, request.allocation_id, call)
        return allocator_pb2.ResizeResponse(allocation=allocation, index=index)

    async def Migrate(
        self, request: allocator_pb2.MigrateRequest, call: Call
    ) -> allocator_pb2.MigrateResponse:
        outcome = await self._writer.done(requests.migrate(request), request.idempotency, call)
        return allocator_pb2.MigrateResponse(
            allocation=await self._found(request.allocation_id),
            replacement=await self._found(outcome.subject),
            index=outcome.index,
        )

    async def Get(self, request: allocator_pb2.GetRequest, call: Call) -> allocator_pb2.GetResponse:
        """Look up one id in any state, or many ids that are live or pending."""
        requests.no_surplus(request)
        call.trailing[INDEX] = str(self._engine.index)
        if request.ids:
            if request.id:
                raise InvalidRequest("ids", "cannot be combined with id", "set only one of them")
            return get_many(self._engine.state, request.ids)
        number = validation.required_identifier("id", request.id)
        return allocator_pb2.GetResponse(allocation=await self._found(number))

    async def List(
        self, request: allocator_pb2.ListRequest, call: Call
    ) -> allocator_pb2.ListResponse:
        requests.no_surplus(request)
        return page(self._engine.state, request)

    async def Explain(
        self, request: allocator_pb2.ExplainRequest, call: Call
    ) -> allocator_pb2.ExplainResponse:
        """Explain a pending request, a past decision or a hypothetical request."""
        requests.no_surplus(request)
        given = [request.HasField("request"), bool(request.request_id), bool(request.event_index)]
        if sum(given) != 1:
            problem = "more than one subject is set" if sum(given) else "is required"
            raise InvalidRequest(
                "request_id", problem, "set exactly one of request_id, request and event_index"
            )
        state, index = self._engine.state, self._engine.index
        if given[0]:
            command = requests.allocate(request.request, self._default_policy)
            return explain.of_request(state, command, call.principal, index)
        if given[1]:
            number = validation.identifier("request_id", request.request_id)
            why = explain.of_waiting(state, number, index)
            if why is None:
                return await self._decision_of(number)
            why.estimate.CopyFrom(await self._estimate(number))
            return why
        event_index = validation.identifier("event_index", request.event_index)
        sequence = validation.whole("event_sequence", request.event_sequence, 0, EVENTS_MAX)
        return await self._decision(event_index, sequence)

    async def _changed(
        self, asked: Asked, number: int, call: Call
    ) -> tuple[types_pb2.Allocation, int]:
        """Submit a command and return the updated allocation and the decision's log index."""
        answer = await self._writer.submit([asked], call)
        outcome = self._writer.unless_rejected(asked, answer.outcomes[0])
        if answer.granted[0]:
            return responses.allocation(answer.granted[0][0]), outcome.index
        # This is a retry, and the allocation has ended since the first attempt.
        return await self._found(number), outcome.index

    async def _decision_of(self, number: int) -> allocator_pb2.ExplainResponse:
        """Explain the decision on a request that is not pending. Raises Rejected if unknown."""
        found = await self._queries.decision_of(number)
        if found is None:
            raise rejected(await self._queries.unknown("request_id", number))
        return await self._decision(*found)

    async def _decision(self, index: int, sequence: int) -> allocator_pb2.ExplainResponse:
        block = await self._queries.block_at(index)
        if block is None or self._past is None:
            problem = f"no log entry found at index {index}"
            raise InvalidRequest("event_index", problem, "use an index from Events.Read")
        why = await self._past.decision(index, block, sequence)
        if why.decision.event == "Granted" and why.decision.waited_ms:
            await self._compare(why.decision)
        return why

    async def _compare(self, decided: allocator_pb2.Decision) -> None:
        """Add the start estimate as of enqueue time, and its error, to a decision."""
        queued = await self._queries.queued_of(decided.request_id)
        if self._past is None or queued is None:
            return
        index, event = queued
        if decided.subject != event.request_id + event.started:
            return  # Only the next member to start has an estimate.
        found = await self._past.forecast(index, decided.request_id)
        estimate = found.of(decided.request_id)
        decided.estimate.CopyFrom(responses.estimate(estimate, found.assumptions))
        if estimate.start_ms:
            decided.estimate_error_ms = decided.at_ms - estimate.start_ms

    async def _estimate(self, number: int) -> types_pb2.StartEstimate:
        found = await self._estimates.newest([number])
        assumptions = found.assumptions if found else ()
        return responses.estimate(estimate_of(found, number), assumptions)

    async def _found(self, number: int) -> types_pb2.Allocation:
        """Look up a live, pending or ended id. Raises Rejected (UNKNOWN_ALLOCATION)."""
        found = await self._queries.find(number)
        if found is None:
            raise rejected(await self._queries.unknown("id", number))
        if isinstance(found, records.Allocation):
            return responses.allocation(found)
        if isinstance(found, records.Waiting):
            message = responses.waiting(found)
            message.estimate.CopyFrom(await self._estimate(number))
            return message
        return responses.past(number, found)


def get_many(state: State, ids: Sequence[int]) -> allocator_pb2.GetResponse:
    """Return the live allocations and pending requests among `ids`, as columns."""
    validation.at_most("ids", ids, BATCH_MAX)
    wanted = np.fromiter(ids, np.int64, len(ids))
    if (wanted <= 0).any():
        validation.required_identifier("ids", int(wanted.min()))
    rows = state.leases.rows_of(wanted)
    others = np.flatnonzero(rows < 0).tolist()
    waits = dict.fromkeys(ids[place] for place in others)
    known = {one.request_id: one for one in views.waiting_among(state, waits)}
    waiting = [(place, known[ids[place]]) for place in others if ids[place] in known]
    answer = allocator_pb2.GetResponse(index=state.index)
    fill_columns(answer.columns, state, wanted, rows, waiting)
    return answer


def page(state: State, request: allocator_pb2.ListRequest) -> allocator_pb2.ListResponse:
    """Return one page of live allocations and pending requests, ordered by id."""
    if request.state not in _STATES:
        problem = f"{request.state} is not LIVE or WAITING"
        raise InvalidRequest("state", problem, "use Events.History for ended allocations")
    limit = validation.page_size(request.page_size, BATCH_MAX if request.in_columns else PAGE_MAX)
    live, waiting = _found(state, request, limit + 1)
    live_ids = state.leases.table.columns["id"][live]
    ids = np.concatenate([live_ids, np.array([one.request_id for one in waiting], np.int64)])
    order = ids.argsort(kind="stable")
    end = min(limit, len(order))
    # A partly started request shares its id with its first member. Keep both on one page.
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
            yield responses.waiting(next(its_waiting)[1])
        else:
            yield responses.allocation(held.record(next(positions)))


def _found(
    state: State, request: allocator_pb2.ListRequest, limit: int
) -> tuple[Column, list[Waiting]]:
    """Return up to `limit` live rows and `limit` pending requests after `page_after`, by id."""
    after = validation.identifier("page_after", request.page_after)
    request_id = validation.identifier("request_id", request.request_id)
    agent_id = validation.name("agent_id", request.agent_id)
    agent_type = validation.name("agent_type", request.agent_type)
    workflow_id = validation.name("workflow_id", request.workflow_id)
    node_id = validation.name("node_id", request.node_id)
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
