"""Limit each principal's calls per second, without ending the work that it already has."""

from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.model.cluster import access
from raftalloc.errors import Overloaded

if TYPE_CHECKING:
    from raftalloc.core.state.root import State
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.rpc import Call, Rpc

UPKEEP_METHODS: Final = frozenset(
    {
        "Allocator/OpenSession",  # A renewal may need one. Sessions have their own limit.
        "Allocator/CloseSession",
        "Allocator/Renew",
        "Allocator/RenewWait",
        "Allocator/Release",
        "Allocator/Cancel",
        "Fleet/Heartbeat",
        "Notices/Follow",
        "Notices/WaitForGrant",
        "Quotas/ReturnBudget",
        "Reservations/Cancel",
        "Throttle/AwaitTurn",
        "Throttle/Settle",
    }
)
"""The methods that keep, collect or end existing work."""
_APPLY: Final = "Allocator/Apply"
_REFILL_SECONDS: Final = 1
"""An empty bucket is full again after this time."""


class CallLimits:
    """A token bucket per principal, which holds one second of calls."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._buckets: OrderedDict[str, tuple[float, float]] = OrderedDict()
        """The level and time of each bucket, least recently used first."""

    def admit(self, state: State, rpc: Rpc, request: Any, call: Call, rate: int) -> None:
        """Count a call. Over the limit, raise Overloaded or set `call.new_work_refusal`."""
        if _is_exempt(state, rpc, request):
            return
        if not (rpc.name == _APPLY and request.agents):
            self.take(call.principal, rate)
            return
        # The batch's releases and renewals must still pass.
        try:
            self.take(call.principal, rate)
        except Overloaded as error:
            call.new_work_refusal = error.with_traceback(None)

    def take(self, principal: str, rate: int) -> None:
        now = self._clock.monotonic()
        level, updated = self._buckets.get(principal, (rate, now))
        level = min(rate, level + (now - updated) * rate)
        if level < 1:
            raise Overloaded(
                f"principal {principal} has reached its limit of {rate} calls per second",
                retry_after=(1 - level) / rate,
            )
        self._buckets[principal] = level - 1, now
        self._buckets.move_to_end(principal)
        self._drop_full_buckets(now)

    def _drop_full_buckets(self, now: float) -> None:
        while True:
            principal, (_, updated) = next(iter(self._buckets.items()))
            if now - updated < _REFILL_SECONDS:
                return
            del self._buckets[principal]


def _is_exempt(state: State, rpc: Rpc, request: Any) -> bool:
    if rpc.name == _APPLY:
        return not request.forms
    if rpc.supports_history and (request.at_index or request.at_time_ms):
        return False
    if (
        rpc.name == "Allocator/Get"
    ):  # A holder follows a migration in this way. Polling a wait counts.
        return state.queue.requests.keys().isdisjoint(request.ids or [request.id])
    if rpc.name == "Fleet/ListNodes":  # A holder reads its node's cards and variables.
        return bool(request.node_id)
    if rpc.name == "Allocator/List":  # A waiting array finds the members to renew in this way.
        return bool(request.request_id)
    # An administrator must stay able to lift a limit, and a health check to run.
    is_vital = rpc.always_available or rpc.permission == access.MANAGE_ACCESS
    return is_vital or rpc.name in UPKEEP_METHODS
