"""Quota checks for the fast path.

The kernel checks limits, allocation counts and borrowing with `fits_quotas` and `charge_quotas`,
which must stay within numba's subset of Python. It treats every limit as hard and counts future
reservations and claims at their peak, so it admits a subset of what `quota.checks` admits. The slow path may
still grant the rest, for example through a burst or soft limit.

Per-agent limits and budgets are not stored in arrays. `admit` checks them in Python before the
kernel runs, using `quota.checks`, and `reconcile` follows it. A run has a single timestamp, so
only its own commitments lower a budget's balance. `admit` therefore requires a balance that could pay
twice for the whole run, were all its requests like the one being checked. Requests that commit a rate
kind, or more than one period, take the slow path.

An allocation's cost depends on its node, so `reconcile` tallies budgets after the kernel, in command order.

`count_before_event` ends a run at a command for which a quota may record an event.
"""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from itertools import pairwise, repeat
from typing import Final, NamedTuple

import numpy as np

from raftalloc.core import work
from raftalloc.core.columnar.columns import Column, Mask
from raftalloc.core.columnar.unique import distinct
from raftalloc.core.evolve import quotas
from raftalloc.core.evolve.spending import tally
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.kernel_arrays import KernelInput, QuotaArrays
from raftalloc.core.model.quotas.periods import rate_period_ms
from raftalloc.core.model.quotas.quota_spec import UNLIMITED_COUNT
from raftalloc.core.quota import checks, commitments, spending
from raftalloc.core.quota.delegation import get_budget_token
from raftalloc.core.quota.spending import Spender
from raftalloc.core.state.allocations.table import Part
from raftalloc.core.state.quotas.lending import NO_LIMIT, UNSET, parent_load_delta
from raftalloc.core.state.quotas.tenancy import tenant_of
from raftalloc.core.state.root import State

_EMPTY: Final = np.zeros(0, np.int64)
_EMPTY_MATRIX: Final = np.zeros((0, 0), np.int64)


def build_quota_arrays(state: State) -> QuotaArrays:
    """Collect the current quota arrays."""
    quotas = state.quotas
    lending = state.quotas.lending
    limit = _EMPTY
    if quotas.allocations_max:
        limit = np.full(len(quotas.parents), UNLIMITED_COUNT)
        limit[list(quotas.allocations_max)] = list(quotas.allocations_max.values())
    booked = _EMPTY_MATRIX
    if state.reservations.any_upcoming():
        is_bounded = (quotas.limit != NO_LIMIT) | lending.active
        booked = state.reservations.bookings.quota_peaks(quotas.parents, is_bounded)
    if state.planned_starts.claims:
        booked = booked.copy() if len(booked) else np.zeros_like(quotas.used)
        _set_aside_claims(state, booked, limit)
    return QuotaArrays(
        np.asarray(quotas.parents),
        quotas.limit,
        quotas.used,
        quotas.held,
        booked,
        np.asarray(quotas.allocations),
        limit,
        lending.active,
        lending.nominal,
        lending.borrowing,
        lending.quota,
        lending.private,
        lending.load,
    )


def _set_aside_claims(state: State, booked: Column, count_limits: Column) -> None:
    """Charge each preemptor's quotas in full. The slow path credits what its victims free."""
    quotas = state.quotas
    plans = state.planned_starts
    totals: Counter[tuple[str, str]] = Counter()
    for request_id in work.counted(plans.claims, 2):
        claim = plans.by_id[request_id].event
        for kind, amount in (*claim.total(), ("", claim.members)):
            totals[state.queue.requests[request_id].queued.agent_type, kind] += amount
    for (agent_type, kind), total in work.counted(totals.items(), 3):
        for row in quotas.chain(quotas.charged_row(agent_type)):
            if kind:
                booked[row, state.kinds.column(kind)] += total
            elif row in quotas.allocations_max:
                count_limits[row] -= total


def count_before_event(state: State, run: Run) -> int:
    """Count the commands before the first that may need a quota's event or a refund.

    A grant can exceed a soft borrowing rule, and a release can end a burst or an overrun.
    """
    quotas = state.quotas
    if not (quotas.soft or quotas.bursts or quotas.overruns or state.delegations.by_id):
        return len(run.is_release)
    lending = quotas.lending.configured_rows
    adjusted = quotas.adjustments.activations
    soft = [row for row in quotas.soft if row in lending or row in adjusted]
    exceeded = [row for row, burst in quotas.bursts.items() if burst.until_ms or burst.spent]
    stops = is_under(state, run, soft) & ~run.is_release
    stops |= is_under(state, run, [*exceeded, *quotas.overruns]) & run.is_release
    if state.delegations.by_id:
        rows = state.allocations.find_rows(run.inputs.allocation_ids)
        stops[np.flatnonzero(run.is_release)[rows >= 0]] |= is_prepaid(state, rows[rows >= 0])
    return int(np.flatnonzero(stops).min(initial=len(stops)))


def is_under(state: State, run: Run, rows: Collection[int]) -> Mask:
    """Select the commands that charge or refund a quota in the subtrees of `rows`."""
    if not rows:
        return np.zeros(len(run.is_release), np.bool_)
    leaves = np.empty(len(run.is_release), np.int64)
    tops = dict.fromkeys(rows).keys()
    leaves[~run.is_release] = run.inputs.quotas
    released = state.allocations.find_rows(run.inputs.allocation_ids)
    leaves[run.is_release] = state.allocations.table.columns["quota"][np.maximum(released, 0)]
    found, indices = distinct(leaves)
    inside = [not tops.isdisjoint(state.quotas.chain(leaf)) for leaf in work.counted(found, 2)]
    return np.array(inside, np.bool_)[indices]


def is_prepaid(state: State, rows: Column) -> Mask:
    """Select the allocation rows that were paid for from a delegated budget."""
    saved = state.allocations.table.columns["wish"][rows]
    _, firsts, indices = np.unique(saved, return_index=True, return_inverse=True)
    tokens = (get_budget_token(state, row) for row in work.counted(rows[firsts].tolist(), 10))
    return np.array([token in state.delegations.by_token for token in tokens], np.bool_)[indices]


def fits_quotas(grant: int, inputs: KernelInput, limits: QuotaArrays) -> bool:
    """Return whether the grant fits the count and resource limits from its quota to the root."""
    for p in range(inputs.starts[grant], inputs.starts[grant + 1]):
        quota = inputs.quotas[grant]
        kind = inputs.kinds[p]
        spare = 0
        while quota >= 0:
            required = inputs.amounts[p] + (limits.booked[quota, kind] if len(limits.booked) else 0)
            limit = limits.limit[quota, kind]
            if (
                limit != NO_LIMIT
                and limit - limits.used[quota, kind] - limits.held[quota, kind] < required
            ):
                return False
            if (
                len(limits.allocations_max) > 0
                and limits.allocations[quota] >= limits.allocations_max[quota]
            ):
                return False
            if limits.lending_active:
                # Mirrors `state.quotas.lending`. `spare` is the unused private quota further down the
                # path, which needs no borrowing.
                load = limits.load[quota, kind]
                borrow_limit = limits.borrowing[quota, kind]
                if limits.parents[quota] < 0:
                    borrow_limit = NO_LIMIT if limits.nominal[quota, kind] == UNSET else 0
                if (
                    borrow_limit != NO_LIMIT
                    and limits.quota[quota, kind] + borrow_limit - load + spare < required
                ):
                    return False
                spare += max(0, limits.private[quota, kind] - load)
            quota = limits.parents[quota]
    return True


def charge_quotas(quota: int, kind: int, amount: int, limits: QuotaArrays) -> None:
    """Add a signed amount to the usage of a quota and its ancestors, as the slow path does."""
    propagated = amount if limits.lending_active else 0
    while quota >= 0:
        limits.used[quota, kind] += amount
        if propagated != 0:
            load = limits.load[quota, kind]
            limits.load[quota, kind] = load + propagated
            propagated = parent_load_delta(load, propagated, limits.private[quota, kind])
        quota = limits.parents[quota]


class UsageDelta(NamedTuple):
    """One command's change to an agent's usage, by kind column; negative for a release.

    Only a release has `parts`, since the kernel has yet to choose a grant's suppliers.
    """

    agent_id: str
    spender: Spender
    amounts: dict[int, int]
    allocations: int
    term: commitments.Term
    parts: Sequence[Part] = ()


@dataclass(frozen=True, slots=True, eq=False)
class _Candidate:
    """A request to check. `chain` lists the quotas with per-agent limits, leaf first."""

    delta: UsageDelta
    charge: checks.Charge
    chain: list[int]


def has_agent_limits_or_budgets(state: State) -> bool:
    """Return whether any quota has per-agent limits or budgets."""
    return state.quotas.agent_usage.active or bool(state.budgets.by_row)


def admit(state: State, run: Run) -> list[UsageDelta]:
    """Tentatively charge agents, stopping at the first command that a rule affects.

    The caller must pass the returned deltas to `reconcile`.
    """
    candidates = _build_candidates(state, run)
    releases = release_deltas(state, state.allocations.find_rows(run.inputs.allocation_ids))
    can_defer = cache(partial(_can_defer_tally, state))
    admitted: list[UsageDelta] = []
    for is_release in work.counted(run.is_release.tolist(), 20):
        delta = next(releases, None) if is_release else _check_agent_limits(state, next(candidates))
        grants = 0 if is_release else len(run.inputs.quotas)
        if delta is None or (state.budgets.by_row and not can_defer(delta.spender, grants)):
            break
        apply_delta(state, delta)
        admitted.append(delta)
    return admitted


def _can_defer_tally(state: State, spender: Spender, grants: int) -> bool:
    """Return whether a tally leaves no work for the `settle` before the next command.

    `grants` is 0 for a release, and otherwise the number of grants in the run.
    """
    for quota, workflow, accounts in spending.spender_accounts(state, spender):
        work.spend(4 * len(accounts))
        # Displacing a workflow's accounts wakes the queue.
        if (
            grants
            and workflow
            and state.queue.requests
            and state.budgets.may_displace(quota, grants)
        ):
            return False
        for account in accounts:
            if account.stopped_load or (grants and account.must_preempt):
                return False
            if account.is_rounding_decisive(state.now_ms):
                return False
    return True


def reconcile(
    state: State, admitted: Sequence[UsageDelta], done: int, granted_rows: Column = _EMPTY
) -> None:
    """Roll back all but the first `done` deltas, and update budgets for those applied.

    `granted_rows` starts with the allocation rows of the applied grants.
    """
    for delta in admitted[done:]:
        negated = {column: -amount for column, amount in delta.amounts.items()}
        apply_delta(state, delta._replace(amounts=negated, allocations=-delta.allocations))
    if not state.budgets.by_row:
        return
    for quota in dict.fromkeys(delta.spender.quota for delta in admitted[:done]):
        quotas.update_budget_rates(state, quota)
    granted_parts = map(state.allocations.parts, granted_rows.tolist())
    for delta in work.counted(admitted[:done], 20):
        parts = next(granted_parts) if delta.allocations > 0 else delta.parts
        tally(state, delta.spender, parts, delta.term, delta.allocations)
    state.budgets.end_sparing(state.now_ms)


def apply_delta(state: State, delta: UsageDelta) -> None:
    """Update the agent's usage, if per-agent usage is tracked."""
    agent_usage = state.quotas.agent_usage
    if agent_usage.active:
        quota = delta.spender.quota
        amounts = delta.amounts
        if state.kinds.sums:
            amounts = amounts | state.kinds.sum_amounts(amounts.items())
        agent_usage.change(
            delta.agent_id,
            state.quotas.names[quota],
            quota,
            amounts,
            allocations=delta.allocations,
        )


def release_deltas(state: State, rows: Column) -> Iterator[UsageDelta]:
    """Yield the delta for releasing each allocation row, stopping at the first -1."""
    columns = state.allocations.table.columns
    for row, agent in zip(rows.tolist(), columns["agent"][rows].tolist(), strict=True):
        if row < 0:
            return
        parts = state.allocations.parts(row)
        yield UsageDelta(
            state.strings.text(agent),
            spending.allocation_spender(state, row),
            {column: -amount for column, amount, _ in parts},
            -1,
            commitments.allocation_term(state, row),
            parts,
        )


def _build_candidates(state: State, run: Run) -> Iterator[_Candidate | None]:
    """Build a candidate for each request of a run, evaluating identical requests once."""
    inputs = run.inputs
    allocate = run.batch.allocate
    parts = tuple(zip(inputs.kinds.tolist(), inputs.amounts.tolist(), strict=True))
    strings = run.batch.strings
    selection = slice(run.row, run.row + len(run.is_release))
    principals = strings.remap_field(run.batch.origins, "principal", selection)

    def names(field: str) -> Iterator[str]:
        indices = allocate.column(field)[run.grant_slice].tolist()
        return map(allocate.string_table.__getitem__, indices)

    return map(
        cache(partial(_build_candidate, state, len(inputs.quotas))),
        map(strings.table.__getitem__, principals[~run.is_release].tolist()),
        names("agent_id") if state.quotas.agent_usage.active else repeat(""),
        names("workflow_id") if state.budgets.workflows else repeat(""),
        inputs.quotas.tolist(),
        (parts[start:end] for start, end in pairwise(inputs.starts.tolist())),
        inputs.duration_ms.tolist(),
    )


def _build_candidate(
    state: State,
    grants: int,
    principal: str,
    agent_id: str,
    workflow_id: str,
    quota: int,
    parts: tuple[tuple[int, int], ...],
    duration_ms: int,
) -> _Candidate | None:
    """Return None if a budget may reject one of the run's `grants`, or a soft rule may emit an event."""
    quotas = state.quotas
    agent_usage = state.quotas.agent_usage
    until_ms = duration_ms and state.now_ms + duration_ms
    tenant = tenant_of(state, principal, quotas.names[quota])
    charge = checks.Charge(
        quotas.names[quota], agent_id, parts, 1, until_ms, workflow_id=workflow_id, tenant=tenant
    )
    chain = list(quotas.chain(quota))
    limiting = [
        row for row in chain if row in agent_usage.limits or row in agent_usage.count_limits
    ]
    budgeted = [row for row in chain if row in state.budgets.by_row]
    if not quotas.soft.keys().isdisjoint(limiting + budgeted):
        return None
    if budgeted and not _is_affordable(state, charge, budgeted, grants):
        return None
    spender = Spender(quota, workflow_id, tenant) if state.budgets.workflows else Spender(quota)
    term = commitments.Term(state.now_ms, until_ms, until_ms)
    return _Candidate(UsageDelta(agent_id, spender, dict(parts), 1, term), charge, limiting)


def _is_affordable(state: State, charge: checks.Charge, chain: list[int], grants: int) -> bool:
    """Return whether the budgets admit a request, whichever of the run's others come before it."""
    columns = dict(charge.parts)
    duration_ms = charge.until_ms - state.now_ms
    for _, _, accounts in spending.tenant_accounts(state, chain, charge.workflow_id, charge.tenant):
        for account in accounts:
            is_spent = any(each in columns for each in state.budgets.columns_of(account))
            is_rate = is_spent and rate_period_ms(account.budget.kind)
            if is_rate or duration_ms > account.budget.longest_ms:
                return False
            if account.windows and charge.until_ms > account.ends_ms:
                return False
            # Outside UTC, a run that outlasts the next period can commit more than twice its cost.
            if account.budget.period in account.calendar.carried:
                next_end_ms = account.period_end_ms(account.period_end_ms(state.now_ms))
                if charge.until_ms > next_end_ms:
                    return False
    whole_run = replace(charge, members=2 * grants)
    return not any(checks.check_budgets(state, whole_run, chain, with_margin=True))


def _check_agent_limits(state: State, candidate: _Candidate | None) -> UsageDelta | None:
    if candidate is None or (
        candidate.chain and any(checks.check_agent_limits(state, candidate.charge, candidate.chain))
    ):
        return None
    return candidate.delta
