"""Name the pending requests that wait for the same short node, provider or quota as a request.

For example, request 7 waits for 4 cores, and the advice is to free 4 on a node. Requests 5 and 9 also wait for
cores, and request 6 waits for an API. Request 5 is named as `AHEAD`, and request 9 as `OVERTAKING`.

A supply is short if it cannot serve the whole queue. The advised change can reorder the queue, so every request
that needs a short supply counts, wherever it ranks. The change admits the request once they are gone.

A queue that cannot take the request's turn is left out: one that waits only for its own quota, and one for a
node or provider that the request has now.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column
from raftalloc.core.model import records
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import NODE
from raftalloc.core.model.records import AHEAD, OVERTAKING, BlockerSets, Change
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import feasible_nodes, matching_nodes
from raftalloc.core.placement.free_capacity import FreeCapacity
from raftalloc.core.placement.pools import ready_providers
from raftalloc.core.query.explanation.contest import BucketMask, Contest
from raftalloc.core.query.explanation.explain import PROMISED
from raftalloc.core.query.explanation.node_room import harmless_buckets
from raftalloc.core.query.explanation.plans_ahead import depends_on_plans
from raftalloc.core.query.explanation.provider_waits import Room, room_after_release
from raftalloc.core.query.explanation.quota_waiters import QuotaWaiters
from raftalloc.core.query.holders import offering_providers
from raftalloc.core.quota import checks
from raftalloc.core.scheduler import feasibility
from raftalloc.core.scheduler.order import listing
from raftalloc.core.scheduler.order.classes import outranks_wait
from raftalloc.core.scheduler.reservations import imposed_end
from raftalloc.core.state.quotas.tenancy import agent_of
from raftalloc.core.state.root import State

LISTED_MAX: Final = 100
NAMED_MAX: Final = 5
COMPARED_MAX: Final = 64
"""Buckets whose quotas are checked. The others count as rivals."""
WAITS: Final = "migrations and reservations"
"""The subject of an `AHEAD` change that counts these, and not requests."""


def add_rivals(state: State, queued: Queued, analysis: BlockerSets) -> BlockerSets:
    """Extend the changes for a pending or hypothetical request by `AHEAD` and `OVERTAKING`."""
    changes = analysis.changes
    is_only_held = analysis.sets and all(each[0].code == PROMISED for each in analysis.sets)
    if not (changes or is_only_held):
        return analysis
    number = changes[0].alternative if changes else 0
    options = feasibility.request_options(state, queued)
    _, option, demand = next(each for each in options if each[0] == number)
    found = []
    room = None
    if isinstance(demand, Demand):
        room = room_after_release(state, option, demand, changes)
    if state.queue.requests and isinstance(demand, Demand):
        rivals = _find_rivals(Contest(state, option, demand, changes), room)
        found = [
            Change(what, "", "", len(ids), number, request_ids=tuple(ids[:LISTED_MAX].tolist()))
            for what, ids in zip((AHEAD, OVERTAKING), rivals, strict=True)
            if len(ids)
        ]
    if _changes_fleet(changes) and (count := _count_waits_ahead(state, option, room)):
        found.append(Change(AHEAD, WAITS, "", count, number))
    return replace(analysis, changes=(*changes, *found))


def name_rivals(request_ids: Sequence[int], count: int) -> str:
    """Return a suffix for a message that names the first few of `count` rivals."""
    named = request_ids[:NAMED_MAX]
    rest = f" and {count - len(named):,} more" if count > len(named) else ""
    return f" (ID {', '.join(map(str, named))}{rest})" if named else ""


def _changes_fleet(changes: Sequence[Change]) -> bool:
    return any(each.what in records.FLEET_CHANGES for each in changes)


def _find_rivals(contest: Contest, room: Room | None) -> tuple[Column, Column]:
    """Return the sorted IDs of the rivals ahead of the request, and of those behind it."""
    state = contest.state
    own_id = contest.queued.request_id
    fields = state.queue.columns.fields()
    ids = fields.request_id
    by_quota = _shares_quota(contest)
    by_supplier = _shares_supplier(contest, room, among=~by_quota)
    is_rival = np.isin(fields.slot, contest.slots[by_quota]) & (ids != own_id)
    # Planning starts is slow on a large fleet, so do it only if it can add a rival.
    if by_supplier.any() and (
        _changes_fleet(contest.changes)
        or depends_on_plans(state, contest.queued, contest.demand, contest.changes, ids[is_rival])
    ):
        is_rival |= np.isin(fields.slot, contest.slots[by_supplier]) & (ids != own_id)
    is_resubmitted = any(each.what in records.REQUEST_CHANGES for each in contest.changes)
    if is_resubmitted or own_id not in state.queue.requests:
        # Any of them can start before it is submitted.
        return np.sort(ids[is_rival]), ids[:0]
    # A preemptor has a claim on what its victims free, wherever it ranks.
    is_ahead = listing.ahead_of(state, own_id) | np.isin(ids, list(state.planned_starts.claims))
    return np.sort(ids[is_rival & is_ahead]), np.sort(ids[is_rival & ~is_ahead])


def _shares_quota(contest: Contest) -> BucketMask:
    """Select the buckets under a quota rule of the request that could not admit the whole queue."""
    state, queued = contest.state, contest.queued
    end_ms = feasibility.end_time_ms(state, queued)
    own = feasibility.build_charge(state, queued, contest.demand, contest.members, end_ms)
    parts = tuple(contest.all_needs.items())
    whole = replace(own, parts=parts, members=contest.all_members, is_total=True)
    found = np.zeros(len(contest.slots), np.bool_)
    agent = agent_of(state, queued)
    for charge in (own, whole):
        for rule in checks.find_shortfalls(state, charge):
            shares = contest.under_quota(rule.row) & ~found
            if rule.column in contest.needs:
                shares &= contest.needs_any([rule.column])
            if rule.rule in (checks.AGENT, checks.AGENT_ALLOCATIONS):
                for position in work.counted(np.flatnonzero(shares).tolist(), 1):
                    head = contest.head(position)
                    shares[position] = agent.owns(state, head.agent_id, head.agent_type)
            found |= shares
    return found


def _shares_supplier(contest: Contest, room: Room | None, among: BucketMask) -> BucketMask:
    """Select the buckets that may take a provider or a node of the request."""
    found = _shares_provider(contest)
    if room is None or _release_starts_others(contest, room, among=~found):
        found |= _shares_node(contest, among & ~found)
    return _without_quota_waiters(contest, found & among & (contest.waiting > 0))


def _release_starts_others(contest: Contest, room: Room, among: BucketMask) -> bool:
    """Return whether the release may start other work on the request's nodes, which can move any plan."""
    state = contest.state
    needs = state.queue.buckets.needs(contest.slots, [state.kinds.column(each) for each in room])
    starting = _shares_node(contest, among & (needs <= list(room.values())).all(axis=1))
    return bool(_without_quota_waiters(contest, starting).any())


def _without_quota_waiters(contest: Contest, among: BucketMask) -> BucketMask:
    """Leave out the buckets that a quota keeps from using the change."""
    found = among.copy()
    waiters = QuotaWaiters(contest.state, contest.changes)
    for position in work.counted(np.flatnonzero(among)[:COMPARED_MAX].tolist(), 20):
        found[position] = not waiters.stays_blocked(contest.slots.item(position))
    return found


def _shares_provider(contest: Contest) -> BucketMask:
    """Select the buckets that can use a provider of the request, if none could serve the whole queue."""
    state, demand = contest.state, contest.demand
    short = [
        column
        for column, _ in demand.provider_parts
        if int(contest.unbooked[ready_providers(state, demand, column), column].max(initial=0))
        < contest.all_needs[column]
    ]
    found = contest.needs_any(short)
    if any(each.what == records.ADD for each in contest.changes):
        return found
    own = {column: offering_providers(state, demand, column) for column in short}
    for head, is_family in contest.families(found):
        other = feasibility.compile_pending(state, head)
        shared = (np.isin(own[each], offering_providers(state, other, each)) for each in short)
        if not any(each.any() for each in shared):
            found &= ~is_family
    return found


def _shares_node(contest: Contest, among: BucketMask) -> BucketMask:
    """Select the buckets that can use a node of the request, if they could leave it no room."""
    state, fleet = contest.state, contest.state.fleet
    found = among & (contest.waiting > 0) & contest.needs_any(_contested_node_kinds(contest))
    if any(_opens_unknown_nodes(state, each) for each in contest.changes):
        return found
    nodes = feasible_nodes(state, FreeCapacity(state), contest.demand)
    subjects = (each.subject for each in contest.changes if each.what in records.FLEET_CHANGES)
    changed = [row for row in map(fleet.row, subjects) if row >= 0 and fleet.is_node[row]]
    # A node that must be changed has room for the request alone.
    found &= ~harmless_buckets(contest, np.zeros_like(nodes) if changed else nodes, found)
    nodes[changed] = True
    for head, is_family in contest.families(found):
        other = feasibility.compile_pending(state, head)
        usable = nodes & matching_nodes(state, other)
        for column, _ in other.node_parts:
            if column not in contest.needs:  # A change may add the request's own kinds to a node.
                usable &= fleet.matrix.capacity[:, column] > 0
        if other.gpu:
            usable &= fleet.model_mask(*other.requested_cards).any(axis=1)
        if not usable.any():
            found &= ~is_family
    return found


def _contested_node_kinds(contest: Contest) -> list[int]:
    """Return the kinds by which other work can keep the request off a node."""
    columns = [column for column, _ in contest.demand.node_parts]
    if columns and imposed_end.applies(contest.state, contest.queued):
        # A reservation may end the request, but to a plan it has no end. So any plan on its node blocks it.
        return contest.kinds_of(NODE)
    return columns


def _opens_unknown_nodes(state: State, change: Change) -> bool:
    is_new_node = change.what == records.ADD and state.kinds.scope(change.kind) == NODE
    return is_new_node or change.what == records.ATTRIBUTE


def _count_waits_ahead(state: State, queued: Queued, room: Room | None) -> int:
    """Count the waiting migrations and reservations that go first, and need nodes or a kind as it does."""
    own = dict(queued.demand)
    needs_node = any(state.kinds.scope(kind) == NODE for kind in own)

    def competes(amounts: dict[str, int]) -> bool:
        fits = all(amounts.get(kind, 0) <= free for kind, free in (room or {}).items())
        return any(
            needs_node and fits if state.kinds.scope(kind) == NODE else kind in own
            for kind in amounts
        )

    return sum(
        competes(dict(wait.demand))
        for wait in work.counted(state.waits.by_id.values(), 2)
        if not outranks_wait(state, queued, wait.priority)
    )
