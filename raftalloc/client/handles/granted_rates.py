"""The rate limiters of one allocation, which follow its migrations and stop when it ends."""

import copy
from functools import partial
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2, types_pb2
from raftalloc.client.throttle.limiter import RateLimiter
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected

if TYPE_CHECKING:
    from raftalloc.client.throttle.driver import Driver
    from raftalloc.client.throttle.registry import LimiterRegistry

_RATE_KINDS: Final = ("api_quota", "query_capacity")


class GrantedRates:
    """Creates a limiter for each of an allocation's rates on first use."""

    __slots__ = ("_drivers", "_registry")

    def __init__(self, registry: LimiterRegistry) -> None:
        self._registry = registry
        self._drivers: dict[tuple[str, str], Driver] = {}
        """By resource kind and model."""

    def limiter(self, allocation: types_pb2.Allocation, kind: str) -> RateLimiter:
        kind = _select_kind(allocation, kind)
        if (kind, "") not in self._drivers:
            caller = throttle_pb2.ThrottleCaller(
                name=kind.partition(".")[2] or kind,
                agent_id=allocation.agent_id,
                agent_type=allocation.agent_type,  # Reports attribute a rejection by this.
                priority=allocation.priority,
                allocation_id=allocation.id,
            )
            self._drivers[kind, ""] = self._registry.driver(caller)
        driver = self._drivers[kind, ""]
        return RateLimiter(driver, partial(self._find_driver, kind))

    def _find_driver(self, kind: str, model: str) -> Driver:
        if (kind, model) not in self._drivers:
            # If the allocation has ended, the cluster rejects this driver's first token request.
            caller = copy.copy(self._drivers[kind, ""].state.caller)
            caller.model = model
            self._drivers[kind, model] = self._registry.driver(caller)
        return self._drivers[kind, model]

    def follow(self, allocation_id: int) -> None:
        for driver in list(self._drivers.values()):
            with driver.update() as state:
                state.caller.allocation_id = allocation_id
                state.invalidate()

    def stop(self, loss: RaftallocError | None = None) -> None:
        """Stop admitting calls, after a loss or else a release."""
        for driver in list(self._drivers.values()):
            with driver.update() as state:
                message = f"allocation {state.caller.allocation_id} was released"
                state.stop(loss or Rejected("ALREADY_ENDED", message, remedy="request a new one"))


def _select_kind(allocation: types_pb2.Allocation, kind: str) -> str:
    kinds = sorted(each for each in allocation.resources if each.partition(".")[0] in _RATE_KINDS)
    if not kinds:
        raise InvalidRequest("allocation", "has no rate", "request api_quota or query_capacity")
    if kind in kinds:
        return kind
    if kind == "" and len(kinds) == 1:
        return kinds[0]
    raise InvalidRequest(
        "kind", "must name one of the allocation's rates", f"use {' or '.join(kinds)}"
    )
