"""Create, share and close the rate limiters of one manager."""

from __future__ import annotations

import asyncio
import functools
import os
import threading
import weakref
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2, types_pb2
from raftalloc.client.model.names import check_name
from raftalloc.client.model.requests import Priority
from raftalloc.client.rpc.fork import forked_error
from raftalloc.client.rpc.loop_thread import closed_error
from raftalloc.client.throttle.driver import Driver
from raftalloc.client.throttle.limiter import RateLimiter
from raftalloc.client.throttle.state import LimiterState
from raftalloc.values.keywords import parse_enum

if TYPE_CHECKING:
    from raftalloc.client.stubs.throttle import ThrottleService

RECENT_MAX: Final = 1024
"""The number of limiters that are kept even when idle and unreferenced, with their fallback."""


class LimiterRegistry:
    """Keeps one driver for each caller identity. Create and close it on the manager's loop."""

    def __init__(self, service: ThrottleService, *, outage_timeout: float) -> None:
        self._service = service
        self._outage_timeout = outage_timeout
        self._loop = asyncio.get_running_loop()
        self._pid = os.getpid()
        self._lock = threading.Lock()
        self._is_closed = False
        self._drivers: weakref.WeakValueDictionary[bytes, Driver] = weakref.WeakValueDictionary()
        self._recent = functools.lru_cache(RECENT_MAX, typed=True)(self._build_limiter)

    def limiter(self, name: str, agent_id: str, agent_type: str, priority: Priority) -> RateLimiter:
        try:
            return self._recent(name, agent_id, agent_type, priority)
        except TypeError:  # An argument is unhashable; let validation name it.
            return self._build_limiter(name, agent_id, agent_type, priority)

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
                state = LimiterState(caller, holder, outage_timeout=self._outage_timeout)
                driver = self._drivers[key] = Driver(state, self._service, self._loop)
            return driver

    def refresh(self, name: str) -> None:
        """Make a provider's limiters ask the cluster again, after this manager changed it."""
        for driver in self._all_drivers():
            if driver.state.caller.name == name:
                with driver.update() as state:
                    state.invalidate()

    async def close(self) -> None:
        self._is_closed = True
        await asyncio.gather(*(driver.close() for driver in self._all_drivers()))

    def _all_drivers(self) -> list[Driver]:
        with self._lock:
            return list(self._drivers.values())

    def _build_limiter(
        self, name: str, agent_id: str, agent_type: str, priority: Priority
    ) -> RateLimiter:
        caller = throttle_pb2.ThrottleCaller(
            name=check_name(name, field="name"),
            agent_id=check_name(agent_id, field="agent_id", optional=True),
            agent_type=check_name(agent_type, field="agent_type", optional=True),
            priority=types_pb2.Priority.ValueType(parse_enum(Priority, priority, field="priority")),
        )
        return RateLimiter(self.driver(caller))
