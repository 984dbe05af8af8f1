"""An index of a provider's sleeping holders, so that no token request has to visit them all.

A throttled holder can sleep until the server wakes it instead of polling. Holders behind it in the
fair queue must leave its earmark alone. `earmarked_scopes` gives the limits to which it applies.

A holder that sleeps through a pause of the provider, or waits for a budget, has no earmark. It appears
only in `records` and `groups`.
"""

from bisect import bisect_left, insort
from dataclasses import dataclass, field

from raftalloc.core.model.throttling.throttle import DIMENSIONS, MODEL_PREFIX
from raftalloc.core.model.throttling.throttle_events import RateDrawn

Place = tuple[int, int, str]
"""A position in the fair queue: (negated rank, virtual time tag, holder). The lowest goes first."""
Group = tuple[str, tuple[str, ...]]
"""The scope and dimensions waited for. No member of a group can go before its first one, so the leader
looks for sleepers to wake at the front of each group.
"""


def place_of(record: RateDrawn) -> Place:
    """Return a holder's position in the fair queue, or among the waiters for its budget."""
    return -record.rank, record.budget_since_ms or record.tag, record.holder


def awaited_scope(record: RateDrawn) -> str:
    """Return the widest limit on which a holder has an earmark or, without one, its paused circuit."""
    return record.scopes[record.claim_depth - 1] if record.claim else record.limiting_scope


def earmarked_scopes(record: RateDrawn) -> tuple[str, ...]:
    """Return the limits that a holder's earmark covers: those up to the one that it waits for."""
    scopes = record.scopes[: record.claim_depth]
    # All teams share a model's limit, so one that waits for its own limit must not hold up the others.
    return scopes[1:] if len(scopes) > 1 and scopes[0].startswith(MODEL_PREFIX) else scopes


@dataclass(slots=True)
class _Earmarks:
    """The earmarks on one scope in queue order.

    `columns[dimension][i]` is what the holder at `places[i]` has earmarked, and `totals` has each column's sum.
    """

    places: list[Place] = field(default_factory=list)
    columns: dict[str, list[int]] = field(default_factory=lambda: {key: [] for key in DIMENSIONS})
    totals: dict[str, int] = field(default_factory=lambda: dict.fromkeys(DIMENSIONS, 0))


@dataclass(slots=True)
class Sleepers:
    """Derived from the holders' records.

    Attributes:
        records: The latest token request of each sleeping holder.
        groups: The sorted places of each group's members.
        counts: The number of earmarks whose widest limit is each scope.
        by_agent: The sorted places of the earmarks of each (agent, rank), so that an agent's next waiter
            can start behind them.
    """

    records: dict[str, RateDrawn] = field(default_factory=dict)
    groups: dict[Group, list[Place]] = field(default_factory=dict)
    counts: dict[str, int] = field(default_factory=dict)
    by_agent: dict[tuple[str, int], list[Place]] = field(default_factory=dict)
    _earmarks: dict[str, _Earmarks] = field(default_factory=dict)

    def add(self, record: RateDrawn) -> None:
        """Index a holder that has gone to sleep."""
        place = place_of(record)
        amounts = dict(record.claim)
        self.records[record.holder] = record
        insort(self.groups.setdefault(group_of(record), []), place)
        if not record.claim:
            return
        insort(self.by_agent.setdefault((record.agent, record.rank), []), place)
        self._count(awaited_scope(record), 1)
        for scope in earmarked_scopes(record):
            if scope not in self._earmarks:
                self._earmarks[scope] = _Earmarks()
            earmarks = self._earmarks[scope]
            position = bisect_left(earmarks.places, place)
            earmarks.places.insert(position, place)
            for dimension, column in earmarks.columns.items():
                column.insert(position, amounts.get(dimension, 0))
                earmarks.totals[dimension] += column[position]

    def discard(self, holder: str) -> None:
        """Remove a holder, if it is asleep."""
        record = self.records.pop(holder, None)
        if record is None:
            return
        place = place_of(record)
        _remove(self.groups, group_of(record), place)
        if not record.claim:
            return
        _remove(self.by_agent, (record.agent, record.rank), place)
        self._count(awaited_scope(record), -1)
        for scope in earmarked_scopes(record):
            earmarks = self._earmarks[scope]
            position = bisect_left(earmarks.places, place)
            del earmarks.places[position]
            for dimension, column in earmarks.columns.items():
                earmarks.totals[dimension] -= column.pop(position)
            if not earmarks.places:
                del self._earmarks[scope]

    def earmarked_before(self, place: Place, scope: str, dimension: str, holder: str) -> int:
        """Return the amount that sleepers ahead of `place` have earmarked, other than `holder`."""
        earmarks = self._earmarks.get(scope)
        if earmarks is None:
            return 0
        column = earmarks.columns[dimension]
        position = bisect_left(earmarks.places, place)
        # Sum from the nearer end. Callers join near the back and are served at the front, so that is short.
        if 2 * position <= len(column):
            total = sum(column[:position])
        else:
            total = earmarks.totals[dimension] - sum(column[position:])
        # A sleeper that requests tokens again is still indexed, but must not wait for its own earmark.
        own = self.records.get(holder)
        if own and place_of(own) < place and scope in earmarked_scopes(own):
            total -= dict(own.claim).get(dimension, 0)
        return total

    def count_rivals(self, scopes: tuple[str, ...], holder: str) -> int:
        """Return the number of sleepers that wait for one of `scopes`, other than `holder`."""
        own = self.records.get(holder)
        count = sum(self.counts.get(scope, 0) for scope in scopes)
        if own and own.claim and awaited_scope(own) in scopes:
            count -= 1
        return count

    def _count(self, scope: str, change: int) -> None:
        """Adjust `counts`, which keeps no zeros."""
        count = self.counts.pop(scope, 0) + change
        if count:
            self.counts[scope] = count


def group_of(record: RateDrawn) -> Group:
    """Return the group of sleepers that wait for the same tokens as this holder."""
    dimensions = tuple(dict(record.sleeps_for)) if record.claim else ()
    return record.awaited_budget or awaited_scope(record), dimensions


def _remove[Key](lists: dict[Key, list[Place]], key: Key, place: Place) -> None:
    places = lists[key]
    del places[bisect_left(places, place)]
    if not places:
        del lists[key]
