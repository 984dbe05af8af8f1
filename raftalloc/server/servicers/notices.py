"""The Notices service. See protos/raftalloc/api/v1/notices.proto."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from raftalloc.api.multiplex import FOLLOWED_IDS_MAX, FOLLOWED_SESSIONS_MAX, WAITS_PER_CALL_MAX
from raftalloc.api.v1 import notices_pb2, types_pb2
from raftalloc.core import work
from raftalloc.core.model.events import TERMINATED
from raftalloc.core.query import views
from raftalloc.core.query.allocation_columns import read_allocation
from raftalloc.core.query.budget_notices import describe_budget_notice
from raftalloc.errors import InvalidRequest
from raftalloc.server import validation
from raftalloc.server.convert.responses import allocation_to_proto
from raftalloc.service.watch.changes import ChangeNotifier
from raftalloc.service.watch.terminations import RecentTerminations

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.rpc import Call
    from raftalloc.service.fsm.engine import Engine
    from raftalloc.service.steps import Steps
    from raftalloc.service.watch.changes import Listener

WAIT_MS_MAX: Final = 1_800_000
_ENDED: Final = types_pb2.Allocation.STATE_ENDED


@dataclass(frozen=True, slots=True)
class _Follow:
    """An open `Follow` call. `held` has the `preempt_ms` that the caller knows, by allocation."""

    follow_id: int
    call: Call
    held: dict[int, int]
    listener: Listener


@dataclass(frozen=True, slots=True)
class HeldReply:
    """How long a reply was held, and whether its caller may still learn what has happened since."""

    held_ms: int
    is_authorized: bool


NOT_HELD: Final = HeldReply(0, is_authorized=True)


class NoticesServicer:
    """Answers long polls when their allocations or requests change."""

    def __init__(
        self, *, engine: Engine, clock: Clock, read_barrier: Callable[[], Awaitable[object]]
    ) -> None:
        self._engine = engine
        self._clock = clock
        self._terminations = RecentTerminations(engine)
        self._changes = ChangeNotifier(engine, clock)
        self._read_barrier = read_barrier
        self._by_session: dict[tuple[str, int], _Follow] = {}

    def Follow(
        self, request: notices_pb2.FollowRequest, call: Call
    ) -> Steps[notices_pb2.FollowResponse]:
        validation.max_items("held", request.held, FOLLOWED_IDS_MAX)
        validation.max_items("sessions", request.sessions, FOLLOWED_SESSIONS_MAX)
        seconds = _parse_wait(request.wait_ms)
        held = {
            validation.required_id("held", each): request.held[each]
            for each in work.counted(sorted(request.held), 3)
        }
        if not seconds or self._find_changed(held, call):
            yield self._read_barrier  # A deposed leader may know less than the caller.
            return self._describe_changes(held, call, were_visible=call.scope.is_cluster_wide)
        keys = [(call.principal, each) for each in request.sessions] if request.follow_id else []
        with self._changes.listen(held, seconds, call.waker) as listener:
            follow = _Follow(request.follow_id, call, held, listener)
            self._by_session.update(dict.fromkeys(keys, follow))
            try:
                yield None
            finally:
                for key in keys:
                    if self._by_session.get(key) is follow:
                        del self._by_session[key]
        return self._describe_changes(held, call, were_visible=True)

    def WaitForGrant(
        self, request: notices_pb2.WaitForGrantRequest, call: Call
    ) -> Steps[notices_pb2.WaitForGrantResponse]:
        request_ids = _parse_request_ids(request)
        seconds = _parse_wait(request.wait_ms)
        pending = self._find_pending(request_ids, call)
        singles = {request_id for request_id, count in pending.items() if count == 1}
        if not seconds or len(pending) < len(request_ids):
            yield self._read_barrier  # A deposed leader may not know a request.
            pending = self._find_pending(request_ids, call)
        if seconds and len(pending) == len(request_ids):
            with self._changes.listen(request_ids, seconds, call.waker) as listener:
                while len(pending) == len(request_ids) and not listener.has_expired:
                    yield None
                    pending = self._find_pending(request_ids, call)
        finished = [each for each in request_ids if each not in pending]
        state = self._engine.state
        view = call.view(state)
        response = notices_pb2.WaitForGrantResponse(pending=not finished, index=state.index)
        members = _find_members(state, finished, singles)
        described = 0
        for request_id in work.counted(finished, 50):
            rows = [
                row
                for row in work.counted(members[request_id], 3)
                if view is None or view.sees_id(state.allocations.get(row, "id"))
            ]
            result = response if request.request_id else response.results.add(request_id=request_id)
            result.allocations.extend(_describe(state, row) for row in rows[: validation.PAGE_MAX])
            result.truncated = len(rows) > validation.PAGE_MAX
            if len(rows) == 1:
                allocation_id = result.allocations[0].id
                result.follow_id = self.follow_grant(call.principal, request.session, allocation_id)
            described += len(rows)
            if described >= validation.PAGE_MAX:
                break
        return response

    def hold_reply(self, request_id: int, seconds: float, call: Call) -> Steps[HeldReply]:
        """Wait until a request leaves the queue, or its call is `seconds` old."""
        assert call.idle is not None, "the dispatcher prepares a call that asks for this"
        began_at = self._clock.monotonic()

        def wait() -> Steps[None]:
            assert call.held_at is not None
            left = seconds - (call.held_at - call.started_at)
            if left > 0 and request_id in self._engine.state.queue.requests:
                with self._changes.listen([request_id], left, call.waker):
                    yield None

        is_authorized = yield from call.idle(call, wait())
        return HeldReply(round(1000 * (self._clock.monotonic() - began_at)), is_authorized)

    def follow_grant(self, principal: str, session: int, allocation_id: int) -> int:
        """Add an allocation to the session's open `Follow`, and return that call's ID or 0."""
        follow = self._by_session.get((principal, session))
        if (
            follow is None
            or len(follow.held) >= FOLLOWED_IDS_MAX
            or self._find_changed({allocation_id: 0}, follow.call)
        ):
            return 0
        follow.held[allocation_id] = 0
        follow.listener.add(allocation_id)
        return follow.follow_id

    def unfollow(self, principal: str, session: int, allocation_id: int) -> None:
        """Spare a session the notice of its own release."""
        if follow := self._by_session.get((principal, session)):
            follow.held.pop(allocation_id, None)
            follow.listener.discard(allocation_id)

    def _find_pending(self, request_ids: list[int], call: Call) -> dict[int, int]:
        """Return the number of members of each request that is pending and visible."""
        state = self._engine.state
        view = call.view(state)
        work.spend(len(request_ids))
        return {
            pending.queued.request_id: pending.queued.count
            for pending in map(state.queue.requests.get, request_ids)
            if pending is not None and (view is None or view.sees_request(pending.queued))
        }

    def _find_changed(self, held: Mapping[int, int], call: Call) -> dict[int, int]:
        """Return the row of each changed allocation, or -1 if it has ended or is not visible."""
        table = self._engine.state.allocations
        view = call.view(self._engine.state)
        changed = {}
        for allocation_id, preempt_ms in work.counted(held.items(), 8):
            row = table.row(allocation_id)
            if row < 0 or (view is not None and not view.sees_id(allocation_id)):
                changed[allocation_id] = -1
            elif table.get(row, "preempt_ms") != preempt_ms or table.get(row, "replacement"):
                changed[allocation_id] = row
        return changed

    def add_termination(self, allocation: types_pb2.Allocation) -> None:
        """Add who has recently ended an allocation or given it notice, and why, or the budget that ends it."""
        event = self._terminations.find(allocation.id)
        # An event with neither may be for the pending members of the request with this ID.
        if event and (event.deadline_ms or allocation.end_reason == TERMINATED):
            allocation.terminated_by = event.principal
            allocation.termination_reason = event.reason
        elif allocation.preempt_ms:
            allocation.termination_reason = describe_budget_notice(
                self._engine.state, allocation.id
            )

    def _describe_changes(
        self, held: Mapping[int, int], call: Call, *, were_visible: bool
    ) -> notices_pb2.FollowResponse:
        """Build the response. Tombstones name no owner, so they need `were_visible`."""
        state = self._engine.state
        response = notices_pb2.FollowResponse(index=state.index)
        for allocation_id, row in work.counted(self._find_changed(held, call).items(), 30):
            if row >= 0:
                response.changed.append(_describe(state, row))
                self.add_termination(response.changed[-1])
            elif were_visible and (ended := views.tombstone(state, allocation_id)):
                notice = response.changed.add(
                    id=allocation_id,
                    state=_ENDED,
                    end_reason=ended.reason,
                    ended_ms=ended.ended_ms,
                    replacement_id=ended.replacement,
                )
                self.add_termination(notice)
            else:
                response.changed.add(id=allocation_id)
        return response


def _find_members(state: State, request_ids: list[int], singles: set[int]) -> dict[int, list[int]]:
    """Return the rows of each request's live allocations, up to one more than a page."""
    table = state.allocations
    members = {}
    # A request for one allocation gives it its own ID, which spares a scan of the table.
    for request_id in singles.intersection(request_ids):
        row = table.row(request_id)
        if row >= 0 and not table.get(row, "replacement"):
            members[request_id] = [row]
    if others := [each for each in request_ids if each not in members]:
        members |= views.live_rows_by_request(state, others, validation.PAGE_MAX + 1)
    return members


def _describe(state: State, row: int) -> types_pb2.Allocation:
    return allocation_to_proto(read_allocation(state, row))


def _parse_request_ids(request: notices_pb2.WaitForGrantRequest) -> list[int]:
    if not request.request_ids:
        return [validation.required_id("request_id", request.request_id)]
    if request.request_id:
        raise InvalidRequest(
            "request_ids", "cannot be combined with request_id", "set only one of them"
        )
    validation.max_items("request_ids", request.request_ids, WAITS_PER_CALL_MAX)
    return [
        validation.required_id("request_ids", each) for each in sorted(set(request.request_ids))
    ]


def _parse_wait(wait_ms: int) -> float:
    return validation.int_in_range("wait_ms", wait_ms, 0, WAIT_MS_MAX) / 1000
