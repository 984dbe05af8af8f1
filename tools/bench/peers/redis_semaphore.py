"""A fair semaphore on Redis: a Lua script queues requests and passes each free slot to the oldest.

A waiter blocks on a list of its own, so nothing polls. Acquiring and releasing take one round trip
each. The slot of a dead holder expires with its lease.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import Final

import redis

from raftalloc.cli.replicas.ports import HOST

LEASE_SECONDS: Final = 30
_GRANT: Final = f"""
local now = tonumber(redis.call('TIME')[1])
redis.call('ZREMRANGEBYSCORE', 'leases', '-inf', now)
local free = ARGV[1] - redis.call('ZCARD', 'leases')
for _, request in ipairs(free > 0 and redis.call('LPOP', 'pending', free) or {{}}) do
  redis.call('ZADD', 'leases', now + {LEASE_SECONDS}, request)
  redis.call('LPUSH', request, 'granted')
  redis.call('EXPIRE', request, {LEASE_SECONDS})
end
"""
_SUBMIT: Final = "redis.call('RPUSH', 'pending', ARGV[2])" + _GRANT
_RELEASE: Final = "redis.call('ZREM', 'leases', ARGV[2])" + _GRANT


class Semaphore:
    """One process's connection pool, which its threads share."""

    def __init__(self, port: int, slots: int) -> None:
        self._slots = slots
        self._numbers = count()
        self._redis = redis.Redis(HOST, port, socket_timeout=2 * LEASE_SECONDS)
        self._grant = self._redis.script_load(_GRANT)
        self._submit = self._redis.script_load(_SUBMIT)
        self._release = self._redis.script_load(_RELEASE)

    @contextmanager
    def acquire(self) -> Iterator[None]:
        request = f"request:{os.getpid()}:{next(self._numbers)}"
        is_granted = self._run_and_wait(self._submit, request)
        while not is_granted:  # Every holder may have died.
            is_granted = self._run_and_wait(self._grant, request)
        try:
            yield
        finally:
            self._redis.evalsha(self._release, 0, self._slots, request)

    def _run_and_wait(self, script: str, request: str) -> bool:
        pipeline = self._redis.pipeline(transaction=False)
        pipeline.evalsha(script, 0, self._slots, request)
        pipeline.blpop([request], LEASE_SECONDS)
        return pipeline.execute()[-1] is not None
