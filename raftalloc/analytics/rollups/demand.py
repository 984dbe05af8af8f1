"""Fold the queue: pending demand, and the time and timeouts that each blocker causes."""

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import numpy as np

from raftalloc.analytics.rollups import measures
from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.frames import Array, Value, factorize
from raftalloc.analytics.rollups.labels import Labels
from raftalloc.analytics.rollups.measures import (
    AGENT,
    BLOCKER,
    KIND,
    PATH,
    POOL,
    PRIORITY,
    WORKFLOW,
)
from raftalloc.core.model.commands import IN, Allocate
from raftalloc.core.model.events import DEADLINE, Prioritized, Queued, Withdrawn
from raftalloc.core.model.fleet.pools import POOL_ATTRIBUTE
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.scheduling.blockers import blocked_amount, queued_blocker
from raftalloc.core.model.scheduling.saved_request import SavedRequest

_DIMENSIONS = (PATH, AGENT, WORKFLOW, POOL, PRIORITY, BLOCKER)


class _Form(NamedTuple):
    """The properties that many pending requests share. `labels` follows `_DIMENSIONS`."""

    labels: tuple[Value, ...]
    demand: Vector
    blocked_amount: int


class _Request(NamedTuple):
    """The members numbered from `first` up to `end` were queued, and `remaining` still wait."""

    form: _Form
    first: int
    end: int
    remaining: int


class Demand:
    """The pending requests. Each keeps the labels that it had when it was queued, but for its priority."""

    def __init__(
        self, labels: Labels, on_change: Callable[[int, int, int, int, Facts], None]
    ) -> None:
        """`on_change` receives the time, the request, the members added and those then pending."""
        self._labels = labels
        self._on_change = on_change
        self.requests: dict[int, _Request] = {}
        self._forms: dict[_Form, _Form] = {}

    def queue(self, at_ms: int, event: Queued, facts: Facts, *, is_new: bool = True) -> None:
        """Add a request. Only a new one counts as blocked."""
        labels = {
            **self._labels.owner(event.agent_type, event.agent_id, event.workflow_id),
            POOL: requested_pool(event),
            PRIORITY: str(event.priority),
            BLOCKER: queued_blocker(event),
        }
        form = _Form(
            tuple(labels[name] for name in _DIMENSIONS), event.mean_demand(), blocked_amount(event)
        )
        form = self._forms.setdefault(form, form)
        self.requests[event.request_id] = _Request(form, event.started, event.count, 0)
        self._change(at_ms, event.request_id, event.count - event.started, facts)
        if is_new:
            facts.add(at_ms, measures.BLOCKED, labels, event.count - event.started)

    def prioritize(self, at_ms: int, event: Prioritized, facts: Facts) -> None:
        request = self.requests.get(event.request_id)
        if request is None:
            return
        labels = _labels(request.form) | {PRIORITY: str(event.priority)}
        form = request.form._replace(labels=tuple(labels.values()))
        self.requests[event.request_id] = request._replace(form=self._forms.setdefault(form, form))
        self._post(at_ms, request.form, -request.remaining, facts)
        self._post(at_ms, form, request.remaining, facts)

    def withdraw(self, at_ms: int, event: Withdrawn, facts: Facts) -> None:
        request = self.requests.get(event.request_id)
        if request is None:
            return
        if event.reason == DEADLINE:
            facts.add(at_ms, measures.REJECTIONS, _labels(request.form), event.count)
        self._change(at_ms, event.request_id, -event.count, facts)

    def start(self, times: Array, request_ids: Array, allocation_ids: Array, facts: Facts) -> None:
        """Remove the members that were granted. Members have consecutive IDs from their request's."""
        if not self.requests:
            return
        rows = np.flatnonzero(np.isin(request_ids, np.fromiter(self.requests, np.int64)))
        times = times[rows]
        request_ids = request_ids[rows]
        members = allocation_ids[rows] - request_ids
        samples, groups = factorize((times, request_ids), len(rows))
        requests = [self.requests[each] for each in request_ids[samples].tolist()]
        ranges = np.array([(each.first, each.end) for each in requests], np.int64).reshape(-1, 2)
        were_queued = (ranges[groups, 0] <= members) & (members < ranges[groups, 1])
        counts = np.bincount(groups[were_queued], minlength=len(samples))
        for at_ms, request_id, count in zip(
            times[samples].tolist(), request_ids[samples].tolist(), counts.tolist(), strict=True
        ):
            if count and request_id in self.requests:
                self._change(at_ms, request_id, -count, facts)

    def clear(self, at_ms: int, facts: Facts) -> None:
        for request_id, request in list(self.requests.items()):
            self._change(at_ms, request_id, -request.remaining, facts)

    def post_levels(self, at_ms: int, sign: int, facts: Facts) -> None:
        """Take back (-1) or restore (+1) all levels."""
        for request in self.requests.values():
            self._post(at_ms, request.form, sign * request.remaining, facts)

    def forget_unused_forms(self) -> None:
        if len(self._forms) > 2 * len(self.requests):
            self._forms = {request.form: request.form for request in self.requests.values()}

    def _change(self, at_ms: int, request_id: int, members: int, facts: Facts) -> None:
        form, first, end, remaining = self.requests.pop(request_id)
        members = max(members, -remaining)
        if remaining + members:
            self.requests[request_id] = _Request(form, first, end, remaining + members)
        self._post(at_ms, form, members, facts)
        self._on_change(at_ms, request_id, members, remaining + members, facts)

    def _post(self, at_ms: int, form: _Form, members: int, facts: Facts) -> None:
        labels = _labels(form)
        facts.add(at_ms, measures.WAITING, labels, members)
        facts.add(at_ms, measures.BLOCKED_DEMAND, labels, members * form.blocked_amount)
        for kind, amount in form.demand:
            facts.add(at_ms, measures.PENDING, {**labels, KIND: kind}, members * amount)

    def save(self) -> Mapping[int, Any]:
        return self.requests

    def load(self, saved: Mapping[int, Any]) -> None:
        for request_id, (fields, *numbers) in saved.items():
            form = _Form(*fields)
            self.requests[request_id] = _Request(self._forms.setdefault(form, form), *numbers)


def _labels(form: _Form) -> dict[str, Value]:
    return dict(zip(_DIMENSIONS, form.labels, strict=True))


def requested_pool(request: Allocate | Queued | SavedRequest) -> str:
    """Return the pool that a request names, or "" if it accepts several."""
    for each in request.constraints:
        if (each.key, each.operator, len(each.values)) == (POOL_ATTRIBUTE, IN, 1):
            return each.values[0]
    return request.terms.pool
