"""Allocator: asking for resources, keeping them, giving them back."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import allocator_pb2, types_pb2
from raftalloc.core.model import records
from raftalloc.core.model.commands import Asked, OpenSession
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server import (
    answering,
    checks,
    convert,
    explaining,
    listing,
    packed,
    render,
    repeated,
)
from raftalloc.server.forms import Forms
from raftalloc.server.outcomes import allocate_response
from raftalloc.server.roles import Roles
from raftalloc.server.servicers.writes import Writer
from raftalloc.server.status import INDEX, rejected
from raftalloc.service.reads.estimates import estimate_of

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from raftalloc.server.convert_terms import Preference
    from raftalloc.server.past import PastReads
    from raftalloc.server.rpc import Call
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.reads.estimates import Estimating
    from raftalloc.service.reads.history import Queries

EVENTS_MAX: Final = 1 << 30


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
        """`default_policy`: for requests that name none. Without `past` no decision is explained."""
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
        convert.no_surplus(request)
        origin = convert.keyed_origin(call.principal, "key", request.key)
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
        """Many requests in one entry of the log. Request and answer: as `repeated` has them."""
        requests = repeated.read(request, call.principal, self._forms, self._roles)
        answer = await self._writer.submit(requests.rows.asked, call)
        return repeated.answer_of(
            requests, answering.answer_of(self._engine.state, requests.rows, answer)
        )

    async def Apply(self, request: object, call: Call) -> allocator_pb2.ApplyResponse:
        """Many operations as columns, in one entry of the log. request: as `packed.read` takes it."""
        rows = packed.read(request, call.principal, self._forms, self._roles)
        answer = await self._writer.submit(rows.asked, call) if rows.asked else None
        message = answering.answer_of(self._engine.state, rows, answer)
        for each, number in answering.lacking(message, rows):
            try:
                each.renew.allocation.CopyFrom(await self._found(number))
            except Rejected as error:
                each.failure.CopyFrom(answering.failure(error))
        return message

    async def AllocateStream(self, request: object, call: Call) -> None:
        """Never called: each message of the stream is an Allocate of its own (server/backend.py)."""
        raise AssertionError("a stream of requests is taken apart before it gets here")

    async def Renew(
        self, request: allocator_pb2.RenewRequest, call: Call
    ) -> allocator_pb2.RenewResponse:
        """Extend a lease."""
        asked = self._writer.asked(convert.renew(request), request.idempotency, call)
        allocation, index = await self._changed(asked, request.allocation_id, call)
        return allocator_pb2.RenewResponse(allocation=allocation, index=index)

    async def Resize(
        self, request: allocator_pb2.ResizeRequest, call: Call
    ) -> allocator_pb2.ResizeResponse:
        """Another size for a live allocation."""
        asked = self._writer.asked(convert.resize(request), request.idempotency, call)
        allocation, index = await self._changed(asked, request.allocation_id, call)
        return allocator_pb2.ResizeResponse(allocation=allocation, index=index)

    async def Migrate(
        self, request: allocator_pb2.MigrateRequest, call: Call
    ) -> allocator_pb2.MigrateResponse:
        """Another place for a live allocation."""
        outcome = await self._writer.done(convert.migrate(request), request.idempotency, call)
        return allocator_pb2.MigrateResponse(
            allocation=await self._found(request.allocation_id),
            replacement=await self._found(outcome.subject),
            index=outcome.index,
        )

    async def Get(self, request: allocator_pb2.GetRequest, call: Call) -> allocator_pb2.GetResponse:
        """One allocation or waiting request, ended ones included; or many that are not."""
        convert.no_surplus(request)
        call.trailing[INDEX] = str(self._engine.index)
        if request.ids:
            if request.id:
                raise InvalidRequest("ids", "are given beside id", "give one of the two")
            return listing.get_many(self._engine.state, request.ids)
        number = checks.required_identifier("id", request.id)
        return allocator_pb2.GetResponse(allocation=await self._found(number))

    async def List(
        self, request: allocator_pb2.ListRequest, call: Call
    ) -> allocator_pb2.ListResponse:
        """Live and waiting, in order of id, by page."""
        convert.no_surplus(request)
        return listing.page(self._engine.state, request)

    async def Explain(
        self, request: allocator_pb2.ExplainRequest, call: Call
    ) -> allocator_pb2.ExplainResponse:
        """Why a request waits, was granted or refused, or what would become of one."""
        convert.no_surplus(request)
        given = [request.HasField("request"), bool(request.request_id), bool(request.event_index)]
        if sum(given) != 1:
            problem = "is given beside another" if sum(given) else "is missing"
            raise InvalidRequest("request_id", problem, "give request_id, request or event_index")
        state, index = self._engine.state, self._engine.index
        if given[0]:
            command = convert.allocate(request.request, self._default_policy)
            return explaining.of_request(state, command, call.principal, index)
        if given[1]:
            number = checks.identifier("request_id", request.request_id)
            why = explaining.of_waiting(state, number, index)
            if why is None:
                return await self._decision_of(number)
            why.estimate.CopyFrom(await self._estimate(number))
            return why
        event_index = checks.identifier("event_index", request.event_index)
        sequence = checks.whole("event_sequence", request.event_sequence, 0, EVENTS_MAX)
        return await self._decision(event_index, sequence)

    async def _changed(
        self, asked: Asked, number: int, call: Call
    ) -> tuple[types_pb2.Allocation, int]:
        """The allocation as it is after the command, and the index at which it was decided."""
        answer = await self._writer.submit([asked], call)
        outcome = self._writer.unless_rejected(asked, answer.outcomes[0])
        if answer.granted[0]:
            return render.allocation(answer.granted[0][0]), outcome.index
        # A retry, and it has ended since.
        return await self._found(number), outcome.index

    async def _decision_of(self, number: int) -> allocator_pb2.ExplainResponse:
        """What decided about a request that does not wait. Raises Rejected where nothing is known of it."""
        found = await self._queries.decision_of(number)
        if found is None:
            raise rejected(await self._queries.unknown("request_id", number))
        return await self._decision(*found)

    async def _decision(self, index: int, sequence: int) -> allocator_pb2.ExplainResponse:
        block = await self._queries.block_at(index)
        if block is None or self._past is None:
            problem = f"there is no entry at {index}"
            raise InvalidRequest("event_index", problem, "Events.Read has those there are")
        why = await self._past.decision(index, block, sequence)
        if why.decision.event == "Granted" and why.decision.waited_ms:
            await self._compare(why.decision)
        return why

    async def _compare(self, decided: allocator_pb2.Decision) -> None:
        """What was to be expected when it was queued, beside what came of it."""
        queued = await self._queries.queued_of(decided.request_id)
        if self._past is None or queued is None:
            return
        index, event = queued
        if decided.subject != event.request_id + event.started:
            return  # members behind the next one have no estimate of their own
        found = await self._past.forecast(index, decided.request_id)
        estimate = found.of(decided.request_id)
        decided.estimate.CopyFrom(render.estimate(estimate, found.assumptions))
        if estimate.start_ms:
            decided.estimate_error_ms = decided.at_ms - estimate.start_ms

    async def _estimate(self, number: int) -> types_pb2.StartEstimate:
        """When a waiting request would start."""
        found = await self._estimates.newest([number])
        assumptions = found.assumptions if found else ()
        return render.estimate(estimate_of(found, number), assumptions)

    async def _found(self, number: int) -> types_pb2.Allocation:
        """Live, waiting or ended. Raises Rejected UNKNOWN_ALLOCATION."""
        found = await self._queries.find(number)
        if found is None:
            raise rejected(await self._queries.unknown("id", number))
        if isinstance(found, records.Allocation):
            return render.allocation(found)
        if isinstance(found, records.Waiting):
            message = render.waiting(found)
            message.estimate.CopyFrom(await self._estimate(number))
            return message
        return render.past(number, found)
