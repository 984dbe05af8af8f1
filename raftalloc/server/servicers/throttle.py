"""The Throttle service. See protos/raftalloc/api/v1/throttle.proto."""

import asyncio
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2 as pb
from raftalloc.api.v1 import types_pb2
from raftalloc.client.model.patches.limits import limit_key
from raftalloc.core.model import rejections
from raftalloc.core.model.commands import MEDIUM, PRIORITIES
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling.throttle import (
    BILLING,
    POLL_MS,
    AcquirePermit,
    Caller,
    Circuit,
    DrawRate,
    Throttled,
    describe_limit,
)
from raftalloc.core.query.budget_renewal import with_budget_details
from raftalloc.core.query.throttle import explain, limit_statuses
from raftalloc.core.quota.agent_types import match_agent_type
from raftalloc.core.state.quotas.tree import DEFAULT
from raftalloc.core.throttle import agent_buckets, retries
from raftalloc.core.throttle.callers import Route, find_route, provider_name
from raftalloc.core.throttle.circuits import circuits_within
from raftalloc.core.throttle.limits import digest_limit, unknown_limit
from raftalloc.core.throttle.token_requests import throttled_by
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.server import validation
from raftalloc.server.auth.authorizer import invalid_token
from raftalloc.server.auth.simulation import check_simulated
from raftalloc.server.convert import throttle_requests as requests
from raftalloc.server.convert import throttle_responses as responses
from raftalloc.server.edits.in_flight import limit_subject
from raftalloc.server.edits.limits import check_limit_patch, resolve_limit
from raftalloc.server.servicers.recent_throttling import RecentThrottling
from raftalloc.server.status import rejection_to_error
from raftalloc.service.leader.slots import Slots

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.query.throttle import LimitStatus
    from raftalloc.runtime.ports import Clock, Rng
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.writer import Writer
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.leader.waiting_room import WaitingRoom
    from raftalloc.service.steps import Steps

# An attempt takes about 1 ms if the line of waiters is full. An entry must stay under 100 ms.
TOKEN_REQUESTS_MAX: Final = 32
"""Token requests and settlements per log entry."""
ACQUIRES_MAX: Final = 12
"""Acquire attempts of each priority per log entry."""
_POLL_MS_MIN: Final = 20
_REPLY_SECONDS: Final = 0.25
"""The part of a call's deadline that is left for the last attempt and the reply."""
_NO_KEY: Final = types_pb2.Idempotency()
"""A holder's own record deduplicates its commands."""


class ThrottleReads:
    """The read methods, which the query worker also serves for past states."""

    def __init__(self, *, engine: Engine, cluster_clock: ClusterClock) -> None:
        self._engine = engine
        self._cluster_clock = cluster_clock
        self._recent = RecentThrottling()

    async def GetLimit(self, request: pb.GetLimitRequest, call: Call) -> pb.GetLimitResponse:
        name, scope = requests.parse_key(request)
        found = self._find_limit(name, scope, call)
        if found is None:
            raise rejection_to_error(unknown_limit(name, scope))
        return found

    def _find_limit(self, name: str, scope: str, call: Call) -> pb.GetLimitResponse | None:
        """Return a limit, or None if it is missing or hidden from the caller."""
        found = limit_statuses(
            self._engine.state, name, self._now_ms(), (scope,), self._visibility(call)
        )
        view = call.view(self._engine.state)
        if not found or (view and not view.sees_limit(scope)):
            return None
        status = self._describe(found[0])
        digest = digest_limit(self._engine.state, name, scope)
        return pb.GetLimitResponse(status=status, index=self._engine.index, digest=digest)

    async def ListLimits(self, request: pb.ListLimitsRequest, call: Call) -> pb.ListLimitsResponse:
        only = validation.optional_name("name", request.name)
        state = self._engine.state
        now_ms = self._now_ms()
        names = [only] if only else sorted(state.throttle.providers)
        sees = self._visibility(call)
        found = [each for name in names for each in limit_statuses(state, name, now_ms, None, sees)]
        if view := call.view(state):
            found = [status for status in found if view.sees_limit(status.limit.scope)]
        response = pb.ListLimitsResponse(index=self._engine.index)
        for count, status in enumerate(found, 1):
            response.limits.append(self._describe(status))
            if count % validation.PAGE_DEFAULT == 0:
                await asyncio.sleep(0)
        return response

    async def ExplainThrottle(
        self, request: pb.ExplainThrottleRequest, call: Call
    ) -> pb.ExplainThrottleResponse:
        caller = requests.parse_caller(request.caller)
        cost = requests.parse_call_cost(request.cost)
        state = self._engine.state
        caller = self._match_payer(caller, request.caller, call)
        check_simulated(call, state, AcquirePermit(caller, "", cost))
        found = explain(state, caller, cost, call.principal, self._now_ms(), self._visibility(call))
        if isinstance(found, Rejection):
            error = rejection_to_error(with_budget_details(state, caller, call.principal, found))
            raise self._name_largest_limit(error, caller, call)
        return pb.ExplainThrottleResponse(
            throttled=responses.throttled_to_proto(state, found.name, found.throttled),
            limits=map(self._describe, found.limits),
            index=self._engine.index,
        )

    def _describe(self, status: LimitStatus) -> pb.RateLimitStatus:
        message = responses.status_to_proto(status)
        message.throttled_ms = self._recent.find(status.name, status.limit.scope, self._now_ms())
        return message

    def _match(self, caller: Caller, message: pb.ThrottleCaller, call: Call) -> Caller:
        return match_agent_type(
            self._engine.state, caller, message.agent_type, call.scope.confined_to
        )

    def _match_payer(self, caller: Caller, message: pb.ThrottleCaller, call: Call) -> Caller:
        """Like `_match`, but also tell the core whether the caller or its binding named a type, or nothing did."""
        state = self._engine.state
        if message.agent_type:
            return replace(caller, is_type_explicit=True)
        caller = self._match(caller, message, call)
        if caller.agent_type in call.scope.quotas:
            return replace(caller, is_type_explicit=True)
        if caller.agent_type != DEFAULT or caller.agent_id:
            return caller
        needs_quota = state.quotas.rejects_unknown()
        has_quota = caller.allocation_id or call.scope.confined_to
        return replace(caller, agent_type="") if needs_quota and not has_quota else caller

    def _name_largest_limit(self, error: Rejected, caller: Caller, call: Call) -> Rejected:
        """If a provider has too many agents, say which limit has the most, to a caller who may see it."""
        if (error.code, error.field) != (rejections.THROTTLE_FULL, rejections.CALLER_AGENT):
            return error
        state = self._engine.state
        name = provider_name(state, caller)
        agents = agent_buckets.count_agents(state.throttle.provider(name))
        largest = max(agents, key=agents.__getitem__, default="")
        view = call.view(state)
        if not largest or call.authority.only_calls or (view and not view.sees_limit(largest)):
            return error
        message = (
            f"{error.message}; {describe_limit(name, largest)} has the most, {agents[largest]}"
        )
        return Rejected(
            error.code, message, field=error.field, remedy=error.remedy, numbers=error.numbers
        )

    def _visibility(self, call: Call) -> Callable[[Circuit], bool] | None:
        view = call.view(self._engine.state)
        return view.sees_circuit if view else None

    def _now_ms(self) -> int:
        return max(self._engine.state.now_ms, self._cluster_clock.now_ms())


class ThrottleServicer(ThrottleReads):
    """The whole service. Simple writes are defined in `WRITE_RPCS`."""

    def __init__(
        self,
        *,
        engine: Engine,
        cluster_clock: ClusterClock,
        writer: Writer,
        clock: Clock,
        rng: Rng,
        room: WaitingRoom,
        cluster: str,
    ) -> None:
        super().__init__(engine=engine, cluster_clock=cluster_clock)
        self._writer = writer
        self._clock = clock
        self._rng = rng
        self._room = room
        self._cluster = cluster
        self._token_requests = Slots(TOKEN_REQUESTS_MAX)
        self._acquires = {priority: asyncio.Semaphore(ACQUIRES_MAX) for priority in PRIORITIES}
        writer.add_handlers(self, "Throttle")

    async def EditLimit(self, request: pb.EditLimitRequest, call: Call) -> pb.SetLimitResponse:
        """Merge a patch with the limit, and store the result."""
        name, scope = requests.parse_key(limit_key(request.patch))
        check_limit_patch(request.patch)

        def resolve() -> pb.SetLimitRequest:
            return resolve_limit(request.patch, self._find_limit(name, scope, call))

        outcome = await self._writer.edit(request, limit_subject(name, scope), resolve, call)
        found = self._find_limit(name, scope, call)
        return pb.SetLimitResponse(status=found.status if found else None, index=outcome.index)

    async def ResumeProvider(
        self, request: pb.ResumeProviderRequest, call: Call
    ) -> pb.ResumeProviderResponse:
        command = requests.parse_resume(request)
        scope = call.scope
        is_confined = not (command.quotas or scope.is_cluster_wide)
        if is_confined and circuits_within(self._engine.state, command.name, scope.quotas):
            command = replace(command, quotas=scope.quotas)
        outcome = await self._writer.execute(command, request.idempotency, call)
        return pb.ResumeProviderResponse(index=outcome.index)

    def Draw(self, request: pb.DrawRequest, call: Call) -> Steps[pb.DrawResponse]:
        command = requests.parse_draw(request)
        command = replace(command, caller=self._match_payer(command.caller, request.caller, call))
        state = self._engine.state
        if call.is_token_expired:
            command = self._last_report(command, call)
        if (command.need or command.want) and not request.HasField("running"):
            call.authority.check(state, command)
            self._reject_under_concurrency_limit(command.caller, call)
        if repeated := retries.repeat_token_request(state, command, call.principal, self._now_ms()):
            call.authority.check(state, command)
            if repeated.sleeps_for:
                self._room.keep_place((repeated.name, repeated.holder))
            return responses.draw_response(state, repeated, self._engine.index, self._cluster)
        # A report that waits for an entry does not look at the line, and must not hold up grants.
        is_background = call.delay_seconds and not (command.need or command.want)
        envelope = self._writer.build_envelope(command, _NO_KEY, call)
        try:
            if not (is_background or self._token_requests.enter(call.waker)):
                yield None
            outcome = yield from self._writer.commit_or_raise(envelope, call)
        except Rejected as error:
            raise self._name_largest_limit(error, command.caller, call) from None
        finally:
            self._token_requests.leave(call.waker)
        state = self._engine.state
        name = provider_name(state, command.caller, command.holder)
        record = state.throttle.provider(name).holders.get(command.holder)
        if record is None or record.sequence != command.sequence:
            raise rejection_to_error(Rejection(rejections.STALE_DRAW, "sequence", command.holder))
        if command.need and record.reason:  # No call waits for tokens that are drawn ahead.
            self._recent.record(name, record.reason, record.limiting_scope, self._now_ms())
        return responses.draw_response(state, record, outcome.index, self._cluster)

    def _last_report(self, command: DrawRate, call: Call) -> DrawRate:
        """Keep only the usage of a caller whose credential expired. Raises `Unauthenticated` if it wants more."""
        meter = self._engine.state.meters.find(command.caller.name, command.holder)
        is_active = command.need or command.want or command.keep or command.billing.keep
        if is_active or meter is None or meter.principal != call.principal:
            raise invalid_token()
        return DrawRate(
            command.caller,
            command.holder,
            command.sequence,
            command.used_total,
            billing=command.billing,
        )

    def AwaitTurn(self, request: pb.AwaitTurnRequest, call: Call) -> Steps[pb.AwaitTurnResponse]:
        sleeper, wait_ms = requests.parse_await_turn(request)
        ready = yield from self._room.poll(sleeper, call.principal, wait_ms / 1000, call.waker)
        return pb.AwaitTurnResponse(ready=ready)

    async def Acquire(self, request: pb.AcquireRequest, call: Call) -> pb.AcquireResponse:
        """Request a permit, and retry on the caller's behalf for up to `wait_ms`.

        If the caller disconnects, its place in the queue lapses.
        """
        command = requests.parse_acquire(request, self._rng.token(12).hex())
        command = replace(command, caller=self._match_payer(command.caller, request.caller, call))
        throttled, index = await self._attempt_until_done(command, request.wait_ms / 1000, call)
        state = self._engine.state
        name = provider_name(state, command.caller, command.permit_id)
        return pb.AcquireResponse(
            granted=throttled is None,
            permit_id="" if throttled else command.permit_id,
            throttled=responses.throttled_to_proto(state, name, throttled),
            name=name,
            index=index,
        )

    async def Settle(self, request: pb.SettleRequest, call: Call) -> pb.SettleResponse:
        command = requests.parse_settle(request)
        if request.HasField("caller"):
            command = replace(command, caller=self._match(command.caller, request.caller, call))
        elif not call.scope.is_cluster_wide and call.scope.quotas:
            command = replace(
                command, caller=Caller(command.name, "", call.scope.quotas[0], MEDIUM)
            )
        async with self._token_requests.hold():
            outcome = await self._writer.execute(command, _NO_KEY, call)
        return pb.SettleResponse(settled=bool(outcome.count), index=outcome.index)

    async def _attempt_until_done(
        self, command: AcquirePermit, wait_seconds: float, call: Call
    ) -> tuple[Throttled | None, int]:
        """Repeat `_attempt` until it is granted, waiting is futile, or the time is up.

        The call's own deadline may come before `wait_seconds` have passed. The caller then keeps its
        place in the queue for its next call. Otherwise, the last attempt gives up the place.
        """
        now = self._clock.monotonic()
        give_up_at = now + wait_seconds
        reply_at = give_up_at
        if call.timeout_seconds is not None:
            reply_at = min(reply_at, now + call.timeout_seconds - _REPLY_SECONDS)
        will_call_again = reply_at < give_up_at
        is_last_attempt = not command.wait
        while True:
            throttled, index = await self._attempt(command, call)
            if throttled is None:
                return None, index
            name = provider_name(self._engine.state, command.caller, command.permit_id)
            self._recent.record(name, throttled.reason, throttled.scope, self._now_ms())
            if is_last_attempt or _is_waiting_futile(throttled, command):
                return throttled, index
            sleeper = name, command.permit_id
            is_last_attempt = await self._pause(sleeper, throttled, reply_at, call)
            keeps_place = will_call_again or not is_last_attempt
            left_ms = max(1, int((give_up_at - self._clock.monotonic()) * 1000))
            command = replace(command, wait=keeps_place, timeout_ms=left_ms if command.sleep else 0)

    async def _attempt(self, command: AcquirePermit, call: Call) -> tuple[Throttled | None, int]:
        """Return the reason for throttling, or None for a grant, and the decision's log index."""
        state = self._engine.state
        throttled = retries.repeat_acquire(state, command, call.principal, self._now_ms())
        if throttled and self._room.is_open:
            call.authority.check(state, command)
            return throttled, self._engine.index
        async with self._acquires[command.caller.priority]:
            try:
                outcome = await self._writer.execute(command, _NO_KEY, call)
            except Rejected as error:
                raise self._name_largest_limit(error, command.caller, call) from None
        return throttled_by(outcome), outcome.index

    async def _pause(
        self, sleeper: tuple[str, str], throttled: Throttled, deadline: float, call: Call
    ) -> bool:
        """Wait until another attempt is worthwhile, and return whether the deadline has come."""
        left = max(0.0, deadline - self._clock.monotonic())
        if self._room.is_asleep(sleeper, call.principal):
            await self._room.wait(sleeper, call.principal, left)
            return self._clock.monotonic() >= deadline
        delay = min(max(throttled.retry_after_ms, _POLL_MS_MIN), POLL_MS) / 1000
        await self._clock.sleep(min(delay, left))
        return delay >= left

    def _reject_under_concurrency_limit(self, caller: Caller, call: Call) -> None:
        state = self._engine.state
        route = find_route(state, provider_name(state, caller), caller, call.principal)
        if isinstance(route, Route) and route.provider.counts_running(route.scopes):
            problem = f"is required, because {route.provider.name} has a concurrency limit"
            raise InvalidRequest("running", problem, "report the number of calls in flight")


def _is_waiting_futile(throttled: Throttled, command: AcquirePermit) -> bool:
    """Return whether the provider's account is blocked, or the shortest wait exceeds the timeout."""
    return throttled.reason == BILLING or throttled.earliest_ms > command.timeout_ms
