"""A fair semaphore on etcd: each request is a key, and the oldest keys hold the slots.

This extends the recipe of etcd's mutex. A grant costs one put and one delete. Each process has one
watch, and one lease that removes its keys if it dies.
"""

import os
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count, islice
from typing import Final

import grpc

from raftalloc.cli.replicas.ports import HOST
from tools.bench.peers.etcd import fields_of, message, revision

LEASE_SECONDS: Final = 30
_KEY_RANGE: Final = ((1, b"semaphore/"), (2, b"semaphore0"))
_OLDEST_FIRST: Final = ((5, 1), (6, 2))
"""RangeRequest fields: order ASCEND, target CREATE."""


class Semaphore:
    """One process's connection, which its threads share."""

    def __init__(self, port: int, slots: int) -> None:
        self._slots = slots
        self._channel = grpc.insecure_channel(f"{HOST}:{port}")
        self._put = self._channel.unary_unary("/etcdserverpb.KV/Put")
        self._delete = self._channel.unary_unary("/etcdserverpb.KV/DeleteRange")
        self._numbers = count()
        self._waiters: dict[bytes, threading.Event] = {}
        self._lease = os.getpid()
        grant_lease = self._channel.unary_unary("/etcdserverpb.Lease/LeaseGrant")
        grant_lease(message((1, LEASE_SECONDS), (2, self._lease)))
        threading.Thread(target=self._renew_lease, daemon=True).start()
        threading.Thread(target=self._wake_holders, daemon=True).start()

    @contextmanager
    def acquire(self) -> Iterator[None]:
        key = b"semaphore/%d/%d" % (self._lease, next(self._numbers))
        granted = self._waiters[key] = threading.Event()
        self._put(message((1, key), (3, self._lease)))
        try:
            granted.wait()
            yield
        finally:
            self._delete(message((1, key)))

    def _renew_lease(self) -> None:
        renew = self._channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive")
        while True:
            time.sleep(LEASE_SECONDS / 3)
            next(renew(iter([message((1, self._lease))])))

    def _wake_holders(self) -> None:
        for keys in self._watch_keys():
            for key in islice(keys, self._slots):
                if key in self._waiters:
                    self._waiters.pop(key).set()

    def _watch_keys(self) -> Iterator[list[bytes]]:
        """Yield the keys, oldest first, at the start and after each change."""
        read = self._channel.unary_unary("/etcdserverpb.KV/Range")
        listing = fields_of(read(message(*_KEY_RANGE, *_OLDEST_FIRST)))
        keys = [_key(pair) for number, pair in listing if number == 2]
        yield keys
        watch = self._channel.stream_stream("/etcdserverpb.Watch/Watch")
        request = message((1, message(*_KEY_RANGE, (3, revision(listing) + 1))))
        for response in watch(iter([request])):
            events = [dict(fields_of(each)) for number, each in fields_of(response) if number == 11]
            for event in events:
                if event.get(1):  # The type is DELETE.
                    keys.remove(_key(event[2]))
                else:
                    keys.append(_key(event[2]))
            yield keys


def _key(pair: bytes) -> bytes:
    return bytes(dict(fields_of(pair))[1])
