"""Quota checks for the fast path.

The kernel checks limits, allocation counts and borrowing with `fits_quotas` and `charge_quotas`,
which must stay within numba's subset of Python. It treats every limit as hard and counts every
future reservation in full, so it admits a subset of what `quota.checks` admits. The slow path may
still grant the rest, for example through a burst or soft limit.

Per-agent limits and budgets are not stored in arrays. `admit` checks them in Python before the
kernel runs, using `quota.checks`, and `reconcile` follows it. A run has a single timestamp, so
remaining budgets are constant within it.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import pairwise
from typing import Final

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.evolve import quotas
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.kernel_arrays import Asked, Limits
from raftalloc.core.model.quota_spec import ANY_NUMBER
from raftalloc.core.quota import checks
from raftalloc.core.state.lending import NO_LIMIT, UNSET, passed_on
from raftalloc.core.state.root import State

_NONE: Final = np.zeros(0, np.int64)
_NO_TABLE: Final = np.zeros((0, 0), np.int64)


def limits_of(state: State) -> Limits:
    """Collect the current quota arrays in O(reservations + quotas with count limits)."""
    quotas, lending, most = state.quotas, state.quotas.lending, _NONE
    if quotas.allocations_max:
        most = np.full(len(quotas.parents), ANY_NUMBER)
        most[list(quotas.allocations_max)] = list(quotas.allocations_max.values())
    return Limits(
        np.asarray(quotas.parents),
        quotas.limit,
        quotas.used,
        quotas.held,
        _booked(state) if state.reservations.any_booked() else _NO_TABLE,
        np.asarray(quotas.allocations),
        most,
        lending.active,
        lending.nominal,
        lending.borrowing,
        lending.quota,
        lending.private,
        lending.load,
    )


def _booked(state: State) -> Column:
    quotas = state.quotas
    booked = np.zeros(quotas.used.shape, np.int64)
    for window in state.reservations.booked():
        for kind, amount in window.made.demand:
            column = state.kinds.column(kind)
            for row in quotas.chain(quotas.row(window.made.agent_type)):
                booked[row, column] = min(booked.item(row, column) + amount, NO_LIMIT)
    return booked


def allowed(grant: int, asked: Asked, limits: Limits) -> bool:
    """Return whether the grant fits the count and resource limits from its quota to the root."""
    for p in range(asked.starts[grant], asked.starts[grant + 1]):
        quota, kind, spare = asked.quotas[grant], asked.kinds[p], 0
        while quota >= 0:
            wanted = asked.amounts[p] + (limits.booked[quota, kind] if len(limits.booked) else 0)
            most = limits.limit[quota, kind]
            if (
                most != NO_LIMIT
                and most - limits.used[quota, kind] - limits.held[quota, kind] < wanted
            ):
                return False
            if len(limits.most) > 0 and limits.allocations[quota] >= limits.most[quota]:
                return False
            if limits.lends:
                # Mirrors `state.lending`. `spare` is the unused private quota further down the
                # path, which needs no borrowing.
                load, beyond = limits.load[quota, kind], limits.borrowing[quota, kind]
                if limits.parents[quota] < 0:
                    beyond = NO_LIMIT if limits.nominal[quota, kind] == UNSET else 0
                if (
                    beyond != NO_LIMIT
                    and limits.quota[quota, kind] + beyond - load + spare < wanted
                ):
                    return False
                spare += max(0, limits.private[quota, kind] - load)
            quota = limits.parents[quota]
    return True


def charge_quotas(quota: int, kind: int, amount: int, limits: Limits) -> None:
    """Add a signed amount to the usage of a quota and its ancestors, as the slow path does."""
    passed = amount if limits.lends else 0
    while quota >= 0:
        limits.used[quota, kind] += amount
        if passed != 0:
            load = limits.load[quota, kind]
            limits.load[quota, kind] = load + passed
            passed = passed_on(load, passed, limits.private[quota, kind])
        quota = limits.parents[quota]


@dataclass(frozen=True, slots=True, eq=False)
class Use:
    """One command's change to an agent's usage, by kind column; negative for a release."""

    agent_id: str
    quota: int
    amounts: dict[int, int]
    allocations: int


@dataclass(frozen=True, slots=True, eq=False)
class _Wanted:
    """A request to check. `chain` lists the quotas with per-agent limits, leaf first."""

    use: Use
    charge: checks.Charge
    chain: list[int]


def is_on(state: State) -> bool:
    """Return whether any quota has per-agent limits or budgets."""
    return state.quotas.holders.active or bool(state.budgets.by_row)


def admit(state: State, run: Run) -> list[Use]:
    """Tentatively charge agents, stopping at the first command that a rule affects.

    The caller must pass the returned deltas to `reconcile`.
    """
    wanted, given = _requests(state, run), given_back(state, state.leases.rows_of(run.asked.idents))
    admitted: list[Use] = []
    for is_release in run.releases.tolist():
        use = next(given, None) if is_release else _allowed(state, next(wanted))
        if use is None:
            break
        hold(state, use)
        admitted.append(use)
    return admitted


def conclude(state: State, admitted: Sequence[Use], done: int) -> None:
    """Roll back all but the first `done` deltas, and update budgets for those applied."""
    for use in admitted[done:]:
        back = {column: -amount for column, amount in use.amounts.items()}
        hold(state, Use(use.agent_id, use.quota, back, -use.allocations))
    if state.budgets.by_row:
        for quota in dict.fromkeys(use.quota for use in admitted[:done]):
            quotas.used(state, quota)


def hold(state: State, use: Use) -> None:
    """Update the agent's usage, if per-agent usage is tracked."""
    holders = state.quotas.holders
    if holders.active:
        holders.change(use.agent_id, use.quota, use.amounts, allocations=use.allocations)


def given_back(state: State, rows: Column) -> Iterator[Use]:
    """Yield the delta for releasing each allocation row, stopping at the first -1."""
    columns = state.leases.table.columns
    found = [columns[name][rows].tolist() for name in ("agent", "quota", "kind_count", "kinds")]
    for row, agent, quota, count, kinds, amounts in zip(
        rows.tolist(), *found, (-columns["amounts"][rows]).tolist(), strict=True
    ):
        if row < 0:
            return
        yield Use(
            state.names.text(agent), quota, dict(zip(kinds[:count], amounts, strict=False)), -1
        )


def _requests(state: State, run: Run) -> Iterator[_Wanted | None]:
    """Build a candidate for each request of a run, evaluating identical requests once."""
    asked, allocate = run.asked, run.batch.allocate
    parts = tuple(zip(asked.kinds.tolist(), asked.amounts.tolist(), strict=True))
    return map(
        cache(partial(_wanted, state)),
        map(allocate.texts.__getitem__, allocate.column("agent_id")[run.grants].tolist()),
        asked.quotas.tolist(),
        (parts[start:end] for start, end in pairwise(asked.starts.tolist())),
        asked.duration_ms.tolist(),
    )


def _wanted(
    state: State, agent_id: str, quota: int, parts: tuple[tuple[int, int], ...], duration_ms: int
) -> _Wanted | None:
    """Return None if a budget rejects the request or a soft rule may emit an event."""
    quotas, holders, until_ms = (
        state.quotas,
        state.quotas.holders,
        duration_ms and state.now_ms + duration_ms,
    )
    charge = checks.Charge(quotas.names[quota], agent_id, parts, 1, until_ms)
    chain = list(quotas.chain(quota))
    limiting = [row for row in chain if row in holders.limits or row in holders.counts]
    paying = [row for row in chain if row in state.budgets.by_row]
    if not quotas.soft.keys().isdisjoint(limiting + paying) or (
        paying and any(checks.over_budget(state, charge, paying))
    ):
        return None
    return _Wanted(Use(agent_id, quota, dict(parts), 1), charge, limiting)


def _allowed(state: State, wanted: _Wanted | None) -> Use | None:
    if wanted is None or (
        wanted.chain and any(checks.too_much_for_an_agent(state, wanted.charge, wanted.chain))
    ):
        return None
    return wanted.use
