"""Preempt allocations from quotas that remain over their limits after a grace period.

Lowering a limit, nominal quota or borrowing limit below current usage causes an overrun if reclaim
is enabled. Grants respect the rules, so overruns are detected only when the rules change.

Holders can release voluntarily during the grace period. A minimal set of victims is then chosen:
largest borrower first, then lowest priority, then youngest. A victim is spared if the overrun ends
before its deadline. The check repeats while protection or `min_run_ms` prevents enough preemptions.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import numpy as np

from raftalloc.core.model.commands import NO_RECLAIM
from raftalloc.core.model.events import Event
from raftalloc.core.model.quota_spec import GRACE_MS, GRACE_UNSET, QuotaOverrun
from raftalloc.core.preemption.borrowers import Borrowing, Givers
from raftalloc.core.preemption.priority import budget_of, preempting
from raftalloc.core.preemption.search import SEEK_EVERY_MS
from raftalloc.core.quota import burst
from raftalloc.core.state.lending import NO_LIMIT, UNSET
from raftalloc.core.state.quotas import ROOT
from raftalloc.core.state.root import State

Amounts = Mapping[int, int]
"""Amounts by resource column."""


def grace_of(state: State, row: int) -> int:
    """Return the grace period of the quota or its nearest ancestor that sets one."""
    for above in state.quotas.chain(row):
        allowance = state.quotas.allowances.get(above)
        if allowance is not None and allowance.grace_ms != GRACE_UNSET:
            return allowance.grace_ms
    return GRACE_MS


def check(state: State) -> Iterator[Event]:
    """Emit events for overruns that have started or ended."""
    quotas = state.quotas
    reclaims = state.queue.settings.reclaim != NO_RECLAIM
    for row in _passed(state) if reclaims and quotas.unchecked else ():
        if row not in quotas.overruns:
            yield QuotaOverrun(quotas.names[row], state.now_ms + grace_of(state, row))
    quotas.unchecked = False  # Derived flag, set again when a rule changes.
    for row in sorted(quotas.overruns):  # Same order after a restore.
        if not reclaims or not _Tally(state).excess(row):
            yield QuotaOverrun(quotas.names[row])


def _passed(state: State) -> list[int]:
    quotas, lending, tally = state.quotas, state.quotas.lending, _Tally(state)
    over = quotas.used + quotas.held > quotas.limit
    if lending.active:
        over |= lending.load > lending.quota + lending.borrowing
    rows = dict.fromkeys((quotas.row(ROOT), *np.flatnonzero(over.any(axis=1)).tolist()))
    return [row for row in sorted(rows) if tally.excess(row)]


class _Tally:
    """Hypothetical quota usage with some allocations removed."""

    def __init__(self, state: State) -> None:
        self.borrowing = Borrowing(state)
        self._state = state
        self._gone: dict[tuple[int, int], int] = {}

    def change(self, lease: int, sign: int) -> None:
        """Remove an allocation (`sign` -1) or restore it (+1)."""
        quota = self._state.leases.get(lease, "quota")
        parts = [(kind, amount) for kind, amount, _ in self._state.leases.parts(lease)]
        self.borrowing.charge(quota, parts, sign)
        for above in self._state.quotas.chain(quota):
            for kind, amount in parts:
                self._gone[above, kind] = self._gone.get((above, kind), 0) - sign * amount

    def excess(self, row: int) -> Amounts:
        """Return a quota's usage above its limit or borrowing bound, by kind."""
        quotas, found = self._state.quotas, {}
        for kind in range(len(self._state.kinds)) if row not in quotas.soft else ():
            taken = quotas.taken(row, kind) - self._gone.get((row, kind), 0)
            beyond = taken - burst.limit_of(self._state, row, kind)
            bound = self._bound(row, kind)
            if bound < NO_LIMIT:
                beyond = max(beyond, self.borrowing.load(row, kind) - bound)
            if beyond > 0:
                found[kind] = beyond
        return found

    def _bound(self, row: int, kind: int) -> int:
        """Return the nominal quota plus the borrowing limit."""
        quotas, lending = self._state.quotas, self._state.quotas.lending
        if not lending.active:
            return NO_LIMIT
        own, borrowing = lending.quota.item(row, kind), lending.borrowing.item(row, kind)
        if row == quotas.row(ROOT):
            is_closed = lending.nominal.item(row, kind) != UNSET and not lending.open_root
            return own if is_closed else NO_LIMIT
        return NO_LIMIT if borrowing == NO_LIMIT else own + borrowing


def is_excused(state: State, lease: int) -> bool:
    """Return whether every overrun on a victim's quota path has been resolved."""
    tally, overruns = _Tally(state), state.quotas.overruns
    chain = state.quotas.chain(state.leases.get(lease, "quota"))
    return not any(row in overruns and tally.excess(row) for row in chain)


def enforce(state: State, name: str) -> Iterator[Event]:
    """Notify victims after a quota's grace period and schedule another check."""
    deadline_ms = state.now_ms + state.queue.settings.grace_ms
    for lease in _victims(state, state.quotas.row(name)):
        yield preempting(state, lease, 0, deadline_ms, name)
    yield QuotaOverrun(name, deadline_ms + SEEK_EVERY_MS)


def _victims(state: State, row: int) -> list[int]:
    """Return the allocation rows to preempt, ordered by ID."""
    leases, tally = state.leases, _Tally(state)
    below = _held_below(state, row)
    for lease in below:
        if leases.get(lease, "preempt_ms"):
            tally.change(lease, -1)
    victims: list[int] = []
    left, budget = tally.excess(row), budget_of(state)
    able = [lease for lease in below if _may_go(state, lease)]
    givers = Givers(tally.borrowing, leases.table.columns["quota"], able)
    for _, candidates in givers.quotas(tally.borrowing) if left else ():
        lease = candidates.popleft()
        if not _is_due(state, lease, left, budget):
            continue
        victims.append(lease)
        tally.change(lease, -1)
        left = tally.excess(row)
        if not left:
            break
    for lease in victims[-2::-1]:
        tally.change(lease, +1)
        if tally.excess(row) == left:
            victims.remove(lease)
        else:
            tally.change(lease, -1)
    return sorted(victims, key=lambda each: leases.get(each, "id"))


def _held_below(state: State, row: int) -> list[int]:
    """Return a subtree's allocation rows, lowest priority first, then youngest."""
    columns, quotas = state.leases.table.columns, state.quotas
    live = np.array(sorted(state.leases.rows.values()), np.int64)
    is_below = np.array([bool(name) for name in quotas.names], np.bool_)
    for each in np.flatnonzero(is_below).tolist():
        is_below[each] = quotas.is_below(each, row)
    found = live[is_below[columns["quota"][live]]]
    keys = (-columns["id"][found], -columns["granted_ms"][found], columns["priority"][found])
    ordered: list[int] = found[np.lexsort(keys)].tolist()
    return ordered


def _may_go(state: State, lease: int) -> bool:
    get = state.leases.get
    if get(lease, "protected") or get(lease, "reservation_id") or get(lease, "replacement"):
        return False
    runs_ms = state.now_ms - get(lease, "granted_ms")
    return not get(lease, "preempt_ms") and runs_ms >= state.queue.settings.min_run_ms


def _is_due(state: State, lease: int, left: Amounts, budget: dict[str, int]) -> bool:
    """Count a candidate if it reduces the excess and its type is under the hourly cap."""
    agent_type = state.names.text(state.leases.get(lease, "agent_type"))
    most = state.queue.settings.per_hour
    if most and budget.get(agent_type, 0) >= most:
        return False
    if not any(kind in left for kind, _, _ in state.leases.parts(lease)):
        return False
    budget[agent_type] = budget.get(agent_type, 0) + 1
    return True
