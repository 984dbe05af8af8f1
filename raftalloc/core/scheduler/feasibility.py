"""Check whether a request can start now, or ever: quota first, then capacity.

A request's options are its primary demand followed by its alternatives. It starts as soon as any
option can. Backfill plans the earliest option, and preemption uses the first for which victims
suffice.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from raftalloc.core.model.events import Queued
from raftalloc.core.model.placement_spec import IMPLIED_LABELS, Terms
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.placement.demand import Ask, compile_ask
from raftalloc.core.placement.filters import possible_members
from raftalloc.core.placement.free_capacity import Placement, Room
from raftalloc.core.placement.gang import place_gang
from raftalloc.core.placement.pipeline import place
from raftalloc.core.quota import burst, checks
from raftalloc.core.quota.checks import Charge, Short, booked_peak
from raftalloc.core.scheduler import ordering
from raftalloc.core.scheduler.rejections import no_capacity, quota_rejection, unsatisfiable
from raftalloc.core.state import queue_buckets
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.planned_starts import Promise
from raftalloc.core.state.quotas import NO_LIMIT
from raftalloc.core.state.root import State


@dataclass(frozen=True, slots=True)
class Blocked:
    """The reason a request cannot start now.

    Most blocked requests just keep waiting, so `build_rejection` computes the details on demand.

    Attributes:
        reason: The `queue_buckets` status. A quota blocker also sets `quota_row` and `column`.
        booked: The amount of that quota booked by future reservations.
        has_other_causes: Whether an alternative or a topology rule may have a blocker that the
            bucket does not track.
        shortfall: The violated quota rule, unless it is a resource limit.
    """

    line: int
    members: int
    quota_row: int = -1
    column: int = -1
    booked: int = 0
    by_others: bool = False
    short: Short | None = None


def ends_at(state: State, queued: Queued) -> int:
    """Return the end time of an allocation that starts now, or 0 for no end."""
    return state.now_ms + queued.duration_ms if queued.duration_ms else 0


def ask_of(state: State, queued: Queued) -> Ask | str:
    """Return the request's compiled demand, or the name of an unknown kind."""
    return compile_ask(
        state,
        queued.demand,
        queued.gpu_models,
        queued.constraints,
        queued.policy,
        terms_of(queued),
    )


def terms_of(queued: Queued) -> Terms:
    """Return the placement spec, adding the implied labels if it has topology rules."""
    if not queued.terms.follows_others:
        return queued.terms
    given = (queued.agent_id, queued.agent_type, queued.workflow_id)
    implied = tuple(zip(IMPLIED_LABELS, given, strict=True))
    return replace(queued.terms, labels=queued.terms.labels + implied)


def options_of(state: State, queued: Queued, ask: Ask) -> list[Ask]:
    """Compile all options in order, using the primary demand for any with an unknown kind."""
    found = [ask]
    for each in queued.terms.alternatives:
        terms = terms_of(queued)
        option = compile_ask(
            state, each.demand, each.gpu_models, queued.constraints, queued.policy, terms
        )
        found.append(option if isinstance(option, Ask) else ask)
    return found


def rejection_of(state: State, ask: Ask, blocked: Blocked) -> Rejection:
    """Convert a blocker to a rejection with the current amounts."""
    if blocked.short is not None:
        return checks.rejection(state, blocked.short)
    if blocked.line == queue_buckets.QUOTA:
        asked = dict(ask.parts)[blocked.column] * blocked.members
        row, column = blocked.quota_row, blocked.column
        used = state.quotas.taken(row, column) + blocked.booked
        return quota_rejection(state, row, column, asked, used)
    return no_capacity(state, ask, blocked.members)


def try_start(
    state: State, queued: Queued, ask: Ask, besides: tuple[Promise, ...] = ()
) -> list[Placement] | Blocked:
    """Place the next member (or a whole gang), or return the blocker.

    `extra_starts` are planned starts to respect in addition to those in the state.
    """
    room = Room(state)
    if state.promises.by_id or besides:
        room.ahead = ordering.Ahead(state, queued, besides)
    result = _try_option(state, room, queued, ask)
    if isinstance(result, Blocked) and not queued.terms.is_plain:
        for number, option in enumerate(options_of(state, queued, ask)[1:], 1):
            other = _try_option(state, room, queued, option)
            if not isinstance(other, Blocked):
                return [replace(placement, alternative=number) for placement in other]
        return replace(result, by_others=True)
    return result


def try_elsewhere(
    state: State, queued: Queued, ask: Ask, among: Mask | None
) -> Placement | Blocked:
    """Place a migrating allocation around all planned starts, or return the blocker."""
    blocked = quota_blocker(state, queued, ask, 1)
    if blocked is not None:
        return blocked
    room = Room(state)
    room.ahead = state.promises
    placement = place(state, room, ask, ends_at(state, queued), among)
    return placement or Blocked(queue_buckets.ROOM, 1)


def _try_option(state: State, room: Room, queued: Queued, ask: Ask) -> list[Placement] | Blocked:
    members = members_allowed(state, queued, ask)
    if isinstance(members, Blocked):
        return members
    placements = place_members(state, room, queued, ask, ends_at(state, queued), members)
    return Blocked(queue_buckets.ROOM, members) if placements is None else placements


def members_allowed(state: State, queued: Queued, ask: Ask) -> int | Blocked:
    """Return how many members quotas allow at once, bisecting for an elastic gang."""
    members = queued.count if queued.gang else 1
    blocked = quota_blocker(state, queued, ask, members)
    least = queued.terms.gang_min if queued.gang else 0
    if blocked is None or not least:
        return members if blocked is None else blocked
    too_many = members
    blocked = quota_blocker(state, queued, ask, least)
    if blocked is not None:
        return blocked
    while too_many - least > 1:
        middle = (least + too_many) // 2
        if quota_blocker(state, queued, ask, middle) is None:
            least = middle
        else:
            too_many = middle
    return least


def place_members(
    state: State, room: Room, queued: Queued, ask: Ask, end_ms: int, members: int = 0
) -> list[Placement] | None:
    """Place the next member (or a whole gang) until `end_ms`, or return None.

    A nonzero `members` caps the gang size.
    """
    if not queued.gang:
        placement = place(state, room, ask, end_ms)
        return [placement] if placement else None
    members = members or queued.count
    return place_gang(state, room, ask, members, queued.terms.gang_min or members, end_ms)


def quota_blocker(state: State, queued: Queued, ask: Ask, members: int) -> Blocked | None:
    """Return the first quota that blocks the request, from the leaf up."""
    quotas = state.quotas
    for row, column, booked, charged in passed_limits(state, queued, ask, members):
        if not burst.allows(state, queued.priority, row, column, charged):
            return Blocked(queue_buckets.QUOTA, members, row, column, booked)
    if not (quotas.allowances or queued.terms.budget):
        return None
    charge = charge_of(queued, ask, members, ends_at(state, queued))
    chain = list(quotas.chain(quotas.charged_row(queued.agent_type)))
    short = next(checks.beyond_limits(state, charge, chain), None)
    return (
        Blocked(queue_buckets.QUOTA, members, short.row, short.column, short=short)
        if short
        else None
    )


def passed_limits(
    state: State, queued: Queued, ask: Ask, members: int
) -> Iterator[tuple[int, int, int, int]]:
    """Yield `(quota row, column, booked, resulting usage)` for each exceeded hard limit."""
    quotas, until_ms = state.quotas, ends_at(state, queued)
    for row in quotas.chain(quotas.charged_row(queued.agent_type)):
        for column, amount in ask.parts:
            asked = amount * members
            if quotas.limit.item(row, column) == NO_LIMIT:
                continue
            booked = booked_peak(state, row, column, state.now_ms, until_ms)
            if quotas.free(row, column) - booked < asked and row not in quotas.soft:
                yield row, column, booked, quotas.taken(row, column) + booked + asked


def charge_of(queued: Queued, ask: Ask, members: int, until_ms: int) -> Charge:
    return Charge(
        queued.agent_type,
        queued.agent_id,
        ask.parts,
        members,
        until_ms,
        queued.request_id,
        queued.terms.budget,
        queued.priority,
    )


def never(state: State, queued: Queued, ask: Ask) -> Rejection | None:
    """Return a rejection if no option could start even on an idle fleet."""
    refusals = [_never(state, queued, option) for option in options_of(state, queued, ask)]
    return refusals[0] if all(refusals) else None


def _never(state: State, queued: Queued, ask: Ask) -> Rejection | None:
    members = (queued.terms.gang_min or queued.count) if queued.gang else 1
    quotas = state.quotas
    for row in quotas.chain(quotas.charged_row(queued.agent_type)):
        for column, amount in ask.parts:
            limit = burst.most_of(state, queued.priority, row, column)
            if limit != NO_LIMIT and limit < amount * members and row not in quotas.soft:
                taken = quotas.taken(row, column)
                return quota_rejection(state, row, column, amount * members, taken)
    if quotas.allowances or queued.terms.budget:
        short = checks.never(state, charge_of(queued, ask, members, ends_at(state, queued)))
        if short is not None:
            return checks.rejection(state, short)
    if possible_members(state, ask) < members:
        return unsatisfiable(state, ask, members)
    return None


def options(state: State, queued: Queued) -> Iterator[tuple[int, Queued, Ask | str]]:
    """Yield `(number, request, demand or unknown kind)` per option; 0 is the primary."""
    if not queued.terms.alternatives:
        yield 0, queued, ask_of(state, queued)
        return
    terms = replace(queued.terms, alternatives=())
    first = replace(queued, terms=terms)
    yield 0, first, ask_of(state, first)
    for number, each in enumerate(queued.terms.alternatives, 1):
        option = replace(first, demand=each.demand, gpu_models=each.gpu_models)
        yield number, option, ask_of(state, option)


def known_options(state: State, queued: Queued) -> Iterator[tuple[Queued, Ask]]:
    """Yield the options whose resource kinds are all registered."""
    for _, option, ask in options(state, queued):
        if isinstance(ask, Ask):
            yield option, ask
