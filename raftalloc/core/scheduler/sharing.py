"""Serve requests from the open reservations that are shared with their quotas.

A member's request tries those before the rest of the fleet. Waiting requests are served by priority
class, then by the dominant share of the reservation that their member and agent type hold, divided
by the quota's weight. Draws are never preempted, so shares even out as draws end. To let them, a
request that does not fit yet keeps freed capacity from the members that hold more, and from everyone
once it is overdue.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Generator, Iterator
from dataclasses import dataclass, replace
from itertools import islice
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.model.commands import WEIGHT_ONE
from raftalloc.core.model.events import GANG_REDUCED, Event, Queued, Withdrawn
from raftalloc.core.placement.demand import Demand
from raftalloc.core.scheduler import ordering
from raftalloc.core.scheduler.admission import ADMITTED_MAX, build_grant
from raftalloc.core.scheduler.feasibility import request_options, required_members
from raftalloc.core.scheduler.from_reservation import (
    assign_members,
    check_group_quota,
    draw_placement,
    members_when_undrawn,
)
from raftalloc.core.state.queue import OVERDUE, PendingRequest
from raftalloc.core.state.reservations import DISTANT_MS, Reservation
from raftalloc.core.state.root import State

LOOKAHEAD: Final = 16
"""Queue buckets considered per agent type, and requests per bucket."""

Share = tuple[int, int]
"""The weighted shares of a member and of one of its agent types, in billionths."""


class Draw(NamedTuple):
    """The reservation ID for each member of one of a request's options. 0 is the primary."""

    alternative: int
    demand: Demand
    reservation_ids: list[int]


@dataclass(slots=True)
class _Candidate:
    """A request with its options that suit the reservation. `pending` is None if it is new."""

    queued: Queued
    pending: PendingRequest | None
    options: list[tuple[int, Queued, Demand]]


def plan_new_draw(
    state: State, queued: Queued, members: int, *, is_last_resort: bool
) -> Draw | None:
    """Plan up to `members` of a request that has just arrived, or return None.

    A window that is about to close would cut a request without a duration short, so it serves one
    only as a last resort.
    """
    for group in _groups(state, state.tenant_names(queued.agent_type)):
        is_closing = group[0].until_ms < state.now_ms + DISTANT_MS and not queued.duration_ms
        if is_last_resort or not is_closing:
            sharing = _Sharing(state, group)
            candidate = sharing.candidate(queued, None)
            draw = sharing.plan(candidate, members) if candidate else None
            if candidate and draw and not sharing.is_kept_from(candidate):
                return draw
    return None


def draw_new(
    state: State, queued: Queued, started: int, *, is_last_resort: bool = False
) -> Generator[Event, None, int]:
    """Grant a new request what shared reservations can supply. Return the members now started."""
    while started < queued.count and not (queued.gang and started):
        draw = plan_new_draw(state, queued, queued.count - started, is_last_resort=is_last_resort)
        if draw is None:
            break
        yield from _grant(state, queued, draw, started, 0)
        started += len(draw.reservation_ids)
    return started


def serve_pending(state: State) -> Generator[Event, None, None]:
    """Offer each shared reservation to its members' pending requests, up to `ADMITTED_MAX`."""
    granted = 0
    for group in _groups(state, list(state.reservations.shared)):
        sharing = _Sharing(state, group)
        while found := sharing.next_draw():
            if granted >= ADMITTED_MAX:
                return
            pending, draw = found
            queued, count = pending.queued, len(draw.reservation_ids)
            yield from _grant(
                state, queued, draw, pending.started, state.now_ms - pending.queued_ms
            )
            if queued.gang and count < queued.count:
                left = queued.count - count
                yield Withdrawn(
                    queued.request_id, GANG_REDUCED, left, queued.agent_id, queued.workflow_id
                )
            sharing.record(queued.agent_type, draw)
            granted += count
    state.reservations.has_sharing_changed = False


def _groups(state: State, tenants: list[str]) -> list[list[Reservation]]:
    """Return the open groups that are shared with any of these quotas, earliest end first."""
    reservations = state.reservations
    ids = (each for tenant in tenants for each in reservations.shared.get(tenant, ()))
    group_ids = dict.fromkeys(reservations.by_id[each].group_id for each in work.counted(ids, 1))
    groups = map(reservations.group, group_ids)
    return sorted(groups, key=lambda group: (group[0].until_ms, group[0].group_id))


def _grant(
    state: State, queued: Queued, draw: Draw, started: int, waited_ms: int
) -> Iterator[Event]:
    for member, reservation_id in enumerate(draw.reservation_ids, started):
        drawing = replace(queued, reservation_id=reservation_id)
        placement = draw_placement(state, drawing, draw.demand)
        placement = replace(placement, alternative=draw.alternative)
        yield build_grant(state, drawing, placement, member, waited_ms)


class _Sharing:
    """The members' use of one group, and their pending requests."""

    def __init__(self, state: State, group: list[Reservation]) -> None:
        self._state, self._group = state, group
        self._totals = Counter[int]()
        for reservation in work.counted(group, 5):
            self._totals.update(state.kinds.columns(reservation.event.demand))
        self._usage: dict[tuple[str, str], Counter[int]] | None = None
        self._waiting: dict[str, list[_Candidate]] | None = None
        self._blocked: dict[int, None] = {}

    def candidate(self, queued: Queued, pending: PendingRequest | None) -> _Candidate | None:
        """Return None unless the request would fit if nothing were drawn, and end in time."""
        state = self._state
        # A draw is charged to the reservation's quota, which a delegated budget does not cover.
        if queued.terms.budget or state.now_ms + queued.duration_ms > self._group[0].until_ms:
            return None
        options = [
            (number, option, demand)
            for number, option, demand in request_options(state, queued)
            if isinstance(demand, Demand)
            and members_when_undrawn(state, self._group, demand) >= required_members(state, option)
            and check_group_quota(state, self._group, option, demand, 1) is None
        ]
        return _Candidate(queued, pending, options) if options else None

    def plan(self, candidate: _Candidate, members: int) -> Draw | None:
        """Plan as many of `members` as fit and quotas allow, using the first option that works."""
        state, group = self._state, self._group
        for number, option, demand in candidate.options:
            ids = assign_members(state, group, option, demand, members)
            allowed = self._within_quota(option, demand, len(ids))
            if allowed >= required_members(state, option):
                return Draw(number, demand, ids[:allowed])
        return None

    def _within_quota(self, option: Queued, demand: Demand, members: int) -> int:
        def is_blocked(count: int) -> bool:
            return check_group_quota(self._state, self._group, option, demand, count) is not None

        return bisect_left(range(1, members + 1), x=True, key=is_blocked)

    def next_draw(self) -> tuple[PendingRequest, Draw] | None:
        """Return the next pending request to serve, with one member or a whole gang."""
        if not any(any(each.remaining.values()) for each in self._group):
            return None
        ahead: list[_Candidate] = []
        for candidate in work.counted(self._ranked(), 5):
            queued, pending = candidate.queued, candidate.pending
            assert pending is not None, "a ranked request is not pending"
            if queued.request_id not in self._blocked and not self._is_kept(ahead, candidate):
                if draw := self.plan(candidate, queued.count if queued.gang else 1):
                    return pending, draw
                self._blocked[queued.request_id] = None
            ahead.append(candidate)
        return None

    def is_kept_from(self, new: _Candidate) -> bool:
        """Return whether the remaining capacity is kept for a request that ranks ahead."""
        return self._is_kept(
            [each for each in self._ranked() if self._rank(each) < self._rank(new)], new
        )

    def record(self, agent_type: str, draw: Draw) -> None:
        """Account for a draw that has been granted."""
        if self._usage is not None:
            count = len(draw.reservation_ids)
            self._charge(agent_type, {kind: amount * count for kind, amount in draw.demand.parts})
        if self._waiting is not None:
            self._waiting[agent_type] = self._candidates_of(agent_type)

    def _is_kept(self, ahead: list[_Candidate], later: _Candidate) -> bool:
        return any(
            self._class(each) == OVERDUE
            or self._share(each.queued.agent_type) < self._share(later.queued.agent_type)
            for each in work.counted(ahead, 10)
        )

    def _ranked(self) -> list[_Candidate]:
        if self._waiting is None:
            buckets = self._state.queue.buckets
            numbers = np.unique(buckets.agent_type[buckets.all_slots()]).tolist()
            names = work.counted(map(buckets.agent_type_name, numbers), 5)
            self._waiting = {
                name: self._candidates_of(name) for name in names if self._member(name)
            }
        return sorted((each for found in self._waiting.values() for each in found), key=self._rank)

    def _candidates_of(self, agent_type: str) -> list[_Candidate]:
        """Return the first suitable request of an agent type's most urgent and oldest buckets."""
        queue, found = self._state.queue, []
        buckets = queue.buckets
        slots = np.flatnonzero(buckets.of_agent_type(agent_type))
        slots = slots[np.lexsort((buckets.candidate[slots], -buckets.priority[slots]))]
        for slot in slots[:LOOKAHEAD].tolist():
            for request_id in work.counted(islice(buckets.at(slot).requests, LOOKAHEAD)):
                pending = queue.requests[request_id]
                if candidate := self.candidate(pending.queued, pending):
                    found.append(candidate)
                    break
        return found

    def _rank(self, candidate: _Candidate) -> tuple[int, Share, int]:
        queued, priority_class = candidate.queued, self._class(candidate)
        share = (0, 0) if priority_class == OVERDUE else self._share(queued.agent_type)
        return -priority_class, share, queued.request_id

    def _class(self, candidate: _Candidate) -> int:
        return ordering.priority_class(self._state, candidate.queued.priority, candidate.pending)

    def _member(self, agent_type: str) -> str:
        """Return the nearest quota of an agent type that the reservation is shared with."""
        shared_with = self._group[0].event.shared_with
        return next(
            (each for each in self._state.tenant_names(agent_type) if each in shared_with), ""
        )

    def _share(self, agent_type: str) -> Share:
        if self._usage is None:
            self._count_usage()
        member = self._member(agent_type)
        return self._dominant(member, (member, "")), self._dominant(
            agent_type, (member, agent_type)
        )

    def _dominant(self, quota: str, key: tuple[str, str]) -> int:
        assert self._usage is not None, "usage has not been counted"
        row = self._state.quotas.row(quota)
        weight = max(self._state.quotas.weights[row], 1) if row >= 0 else WEIGHT_ONE
        scale = 10**9 * WEIGHT_ONE
        used = self._usage.get(key, Counter()).items()
        return max(
            (amount * scale // (self._totals[kind] * weight) for kind, amount in used), default=0
        )

    def _count_usage(self) -> None:
        state, self._usage = self._state, {}
        draws = state.allocations.by_reservation
        ids = (each.event.reservation_id for each in self._group)
        rows = state.charged_rows(
            np.array([row for each in ids for row in draws.get(each, ())], np.int64)
        )
        work.spend(50 + len(rows) // 2)
        owners, kinds, amounts, _, _ = state.allocations.all_parts(rows)
        types = state.allocations.table.columns["agent_type"][owners]
        for number in work.counted(np.unique(types).tolist()):
            is_own = types == number
            own_kinds, own_amounts = kinds[is_own], amounts[is_own]
            used = {
                kind: int(own_amounts[own_kinds == kind].sum())
                for kind in np.unique(own_kinds).tolist()
            }
            self._charge(state.strings.text(number), used)

    def _charge(self, agent_type: str, amounts: dict[int, int]) -> None:
        assert self._usage is not None, "usage has not been counted"
        member = self._member(agent_type)
        for key in ((member, ""), (member, agent_type)):
            self._usage.setdefault(key, Counter()).update(amounts)
