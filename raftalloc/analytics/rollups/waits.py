"""Fold the lengths of the waits that no grant records: those that were given up or still last."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from raftalloc.analytics.rollups.demand import Demand, requested_pool
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import AMOUNT, Frame, Value
from raftalloc.analytics.rollups.labels import Labels
from raftalloc.analytics.rollups.measures import BUCKET, PATH, POOL, WITHDRAWALS, bucket_bound
from raftalloc.core.model.events import Queued, Withdrawn


class Waits:
    """The time, quota path and pool with which each pending request was queued."""

    def __init__(self, labels: Labels, demand: Demand) -> None:
        self._labels = labels
        self._demand = demand
        self._queued: dict[int, tuple[int, Value, str]] = {}

    def queue(self, at_ms: int, event: Queued) -> None:
        if len(self._queued) > 2 * len(self._demand.requests):
            self._forget_ended()
        path = self._labels.payers.path(event.agent_type)
        self._queued[event.request_id] = at_ms, path, requested_pool(event)

    def withdraw(self, at_ms: int, event: Withdrawn, facts: Facts) -> None:
        if event.request_id in self._queued:
            queued_ms, path, pool = self._queued[event.request_id]
            bucket = str(bucket_bound(at_ms - queued_ms))
            facts.add(at_ms, WITHDRAWALS, {PATH: path, POOL: pool, BUCKET: bucket}, 1)

    def oldest(self, now_ms: int) -> Frame:
        """Return the rows of `OPEN_WAITS`."""
        self._forget_ended()
        waits: dict[tuple[Value, str], int] = {}
        for queued_ms, path, pool in self._queued.values():
            waits[path, pool] = max(now_ms - queued_ms, waits.get((path, pool), 0))
        values = {
            PATH: [path for path, _ in waits],
            POOL: [pool for _, pool in waits],
            BUCKET: list(map(str, waits.values())),
        }
        rows = np.arange(len(waits))
        return Frame({**dict.fromkeys(values, rows), AMOUNT: np.ones_like(rows)}, values)

    def save(self) -> Mapping[int, Any]:
        self._forget_ended()
        return self._queued

    def load(self, saved: Mapping[int, Any]) -> None:
        self._queued = dict(saved)

    def _forget_ended(self) -> None:
        pending = self._demand.requests
        self._queued = {number: each for number, each in self._queued.items() if number in pending}
