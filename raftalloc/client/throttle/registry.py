"""Create, share and close the rate limiters of one manager."""

import asyncio
import functools
import os
import threading
import weakref
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.api.v1 import throttle_pb2, types_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.requests import Priority
from raftalloc.client.rpc.fork import forked_error
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.client.throttle.credit import Credit, OutagePolicy
from raftalloc.client.throttle.driver import Driver
from raftalloc.client.throttle.known_lists import KnownLists
from raftalloc.client.throttle.limiter import RateLimiter
from raftalloc.client.throttle.state import LimiterState
from raftalloc.values.keywords import parse_enum

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.client.stubs.throttle import ThrottleService

RECENT_MAX: Final = 1024
"""The number of drivers that are kept even when idle and unreferenced, with their fallback."""


class Identity(NamedTuple):
    """The arguments of `rate_limiter`."""

    name: str
    agent_id: str
    agent_type: str
    priority: Priority
    workflow_id: str = ""

    def to_proto(self, model: str = "") -> throttle_pb2.ThrottleCaller:
        """Build the caller, or raise `InvalidRequest`."""
        priority = parse_enum(Priority, self.priority, field="priority")
        return throttle_pb2.ThrottleCaller(
            name=check_name(self.name, field="name"),
            agent_id=check_name(self.agent_id, field="agent_id", optional=True),
            agent_type=check_name(self.agent_type, field="agent_type", optional=True),
            priority=types_pb2.Priority.ValueType(priority),
            model=model,
            workflow_id=check_name(self.workflow_id, field="workflow_id", optional=True),
        )


class UnboundLimiters:
    """The limiters that were created before their manager connected.

    Each finds its driver when it is used, so a process that is forked before then can use it.
    """

    def __init__(self) -> None:
        self._limiters: weakref.WeakValueDictionary[Identity, RateLimiter] = (
            weakref.WeakValueDictionary()
        )

    def find(self, identity: Identity) -> RateLimiter | None:
        try:
            return self._limiters.get(identity)
        except TypeError:  # An argument is unhashable; validation will name it.
            return None

    def create(
        self, identity: Identity, get_registry: Callable[[], LimiterRegistry]
    ) -> RateLimiter:
        name = identity.to_proto().name
        limiter = RateLimiter(None, lambda model: get_registry().find_driver(identity, model), name)
        return self._limiters.setdefault(identity, limiter)


class LimiterRegistry:
    """Keeps one driver for each caller and model. Create and close it on the manager's loop."""

    def __init__(
        self,
        service: ThrottleService,
        *,
        outage_timeout: float,
        outage_policy: OutagePolicy | None = None,
    ) -> None:
        self._outage_policy = outage_policy
        self._service = service
        self._outage_timeout = outage_timeout
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._is_closed = False
        self._drivers: weakref.WeakValueDictionary[bytes, Driver] = weakref.WeakValueDictionary()
        self._known_lists: weakref.WeakValueDictionary[tuple[int, str, str], KnownLists] = (
            weakref.WeakValueDictionary()
        )
        # A limiter refers to its manager, which the registry must not keep alive.
        self._limiters: weakref.WeakValueDictionary[Identity, RateLimiter] = (
            weakref.WeakValueDictionary()
        )
        self.find_driver = functools.lru_cache(RECENT_MAX)(self._find_driver)

    def limiter(
        self, identity: Identity, get_registry: Callable[[], LimiterRegistry] | None = None
    ) -> RateLimiter:
        """Return a limiter that has no driver until its first call, and so does not prevent a fork.

        That call uses the registry from `get_registry`, which is a new one in a forked child.
        """
        try:
            _validate(*identity)
        except TypeError:  # An argument is unhashable; let validation name it.
            identity.to_proto()
        limiter = self._limiters.get(identity)
        if limiter is None:

            def find_driver(model: str) -> Driver:
                return (get_registry() if get_registry else self).find_driver(identity, model)

            limiter = RateLimiter(None, find_driver, identity.name, keeps_driver=True)
            self._limiters[identity] = limiter
        return limiter

    def driver(self, caller: throttle_pb2.ThrottleCaller) -> Driver:
        if os.getpid() != self._pid:
            raise forked_error()
        key = caller.SerializeToString()
        with self._lock:
            if self._is_closed:
                raise closed_error()
            driver = self._drivers.get(key)
            if driver is None:
                holder = os.urandom(12).hex()
                credit = Credit(self._outage_policy) if self._outage_policy else None
                state = LimiterState(
                    caller, holder, outage_timeout=self._outage_timeout, credit=credit
                )
                known = self._known_lists.setdefault(_quota_selector(caller), KnownLists())
                driver = self._drivers[key] = Driver(state, self._service, self._loop, known)
            return driver

    def refresh(self, name: str) -> None:
        """Make a provider's limiters, or with "" all, ask the cluster again after a change."""
        for driver in self._all_drivers():
            if name in ("", driver.state.caller.name):
                with driver.update() as state:
                    state.invalidate()

    def forget_recent(self) -> None:
        """Keep only the drivers that have a limiter, a permit or unfinished work."""
        self.find_driver.cache_clear()

    @property
    def has_drivers(self) -> bool:
        return bool(self._all_drivers())

    @property
    def has_unreported_bills(self) -> bool:
        return any(driver.state.meter.has_news for driver in self._all_drivers())

    async def flush(self) -> None:
        await asyncio.gather(*(driver.flush() for driver in self._all_drivers()))

    async def close(self) -> None:
        self._is_closed = True
        await asyncio.gather(*(driver.close() for driver in self._all_drivers()))

    def _all_drivers(self) -> list[Driver]:
        with self._lock:
            return list(self._drivers.values())

    def _find_driver(self, identity: Identity, model: str) -> Driver:
        return self.driver(identity.to_proto(model))


def _quota_selector(caller: throttle_pb2.ThrottleCaller) -> tuple[int, str, str]:
    """Return the fields from which the cluster finds a caller's quota."""
    return caller.allocation_id, caller.agent_type, "" if caller.agent_type else caller.agent_id


@functools.lru_cache(RECENT_MAX, typed=True)
def _validate(*identity: Any) -> None:
    Identity(*identity).to_proto()
