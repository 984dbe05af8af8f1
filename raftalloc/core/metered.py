"""Limits per agent and budgets in a batch: asked before the kernel, which knows neither, and told after it.

Their books are no arrays (`holders`, `budgets`), so each command costs a turn of the interpreter, and the rules
are those of `charging` themselves. What is left of a budget is the same throughout a run, which is all one moment.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, partial
from itertools import pairwise

from raftalloc.core import budget_events, charging
from raftalloc.core.bulk import Run
from raftalloc.core.columns import Column
from raftalloc.core.state import State


@dataclass(frozen=True, slots=True, eq=False)
class Use:
    """What one command adds to what an agent holds under a quota: amounts by column; below 0 for a release."""

    agent_id: str
    quota: int
    amounts: dict[int, int]
    allocations: int


@dataclass(frozen=True, slots=True, eq=False)
class _Wanted:
    """A request. chain: the quotas that limit its agent, from the leaf up."""

    use: Use
    charge: charging.Charge
    chain: list[int]


def is_on(state: State) -> bool:
    """Whether any quota has such rules."""
    return state.quotas.holders.active or bool(state.budgets.by_row)


def admit(state: State, run: Run) -> list[Use]:
    """Of each command, up to the first in which such a rule has a say. Agents hold them now: `conclude` follows."""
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
    """The kernel has carried out the first so many; nothing came of the others."""
    for use in admitted[done:]:
        back = {column: -amount for column, amount in use.amounts.items()}
        hold(state, Use(use.agent_id, use.quota, back, -use.allocations))
    if state.budgets.by_row:
        for quota in dict.fromkeys(use.quota for use in admitted[:done]):
            budget_events.used(state, quota)


def hold(state: State, use: Use) -> None:
    """Note it of its agent, where agents are told apart."""
    holders = state.quotas.holders
    if holders.active:
        holders.change(use.agent_id, use.quota, use.amounts, allocations=use.allocations)


def given_back(state: State, rows: Column) -> Iterator[Use]:
    """Of each of these rows of `leases`, up to one that is none."""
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
    """Those of a run; equal ones are looked at once."""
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
    """None where a budget refuses it, or a rule is soft: to pass that is an event."""
    quotas, holders, until_ms = (
        state.quotas,
        state.quotas.holders,
        duration_ms and state.now_ms + duration_ms,
    )
    charge = charging.Charge(quotas.names[quota], agent_id, parts, 1, until_ms)
    chain = list(quotas.chain(quota))
    limiting = [row for row in chain if row in holders.limits or row in holders.counts]
    paying = [row for row in chain if row in state.budgets.by_row]
    if not quotas.soft.keys().isdisjoint(limiting + paying) or (
        paying and any(charging.over_budget(state, charge, paying))
    ):
        return None
    return _Wanted(Use(agent_id, quota, dict(parts), 1), charge, limiting)


def _allowed(state: State, wanted: _Wanted | None) -> Use | None:
    if wanted is None or (
        wanted.chain and any(charging.too_much_for_an_agent(state, wanted.charge, wanted.chain))
    ):
        return None
    return wanted.use
