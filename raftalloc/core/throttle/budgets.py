"""Decide how much of a draw or permit the caller's budgets can pay for."""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from operator import itemgetter
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.billing import BUDGET_HELD, INPUT, OUTPUT, TOKEN_DIMENSIONS, CallsBilled
from raftalloc.core.model.blockers import BUDGET, Blocker
from raftalloc.core.model.periods import COST, TOKENS
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quota_spec import SECOND_MS
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.model.rejections.codes import RENEWS_AT
from raftalloc.core.model.throttle import COST_MAX, QUOTA_PREFIX, Throttled
from raftalloc.core.quota import spending
from raftalloc.core.quota.delegation import undelegated_balance
from raftalloc.core.state.quotas.budgets import Account
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.meters import Weights

AHEAD_SHARE: Final = 4
"""Beyond its first call, a draw takes at most this fraction of a budget's free balance."""
HELD_POLL_MS: Final = 250
_token_weights: Final = itemgetter(*TOKEN_DIMENSIONS)


class Funding(NamedTuple):
    """The budgets' decision.

    Attributes:
        calls: The calls that they can pay for beyond the first.
        margin: See `CallsBilled`.
        blocked: Set if the first call must wait for other calls' holds.
    """

    calls: int
    margin: int = COST_MAX
    blocked: Throttled | None = None


def is_budgeted(state: State, meter: CallsBilled) -> bool:
    """Return whether any budget can refuse a holder's calls."""
    return any(each.quota not in state.quotas.soft for each in spending.call_tariffs(state, meter))


def fund(
    state: State, meter: CallsBilled, need: Vector, extra: Vector = (), calls: int = 0
) -> Funding | Rejection:
    """Check the estimate `need`, and `calls` further calls whose estimates sum to `extra`."""
    if rejection := _check_zero_limit(state, meter):
        return rejection if need else Funding(0)
    funded = calls
    margin = COST_MAX
    blocked = None
    is_price_checked = False
    for quota, workflow, account, weights in _hard_accounts(state, meter):
        kind = account.budget.kind
        if kind == COST and not is_price_checked:
            if need and (rejection := _check_priced(state, meter, need)):
                return rejection
            if extra and _check_priced(state, meter, extra):
                funded = 0
            is_price_checked = True
        if not weights:
            continue
        # A call without an estimate still needs a balance.
        needed = max(1, spending.weigh(weights, need)) if need else 0
        balance = undelegated_balance(state, quota, account, workflow)
        if need and needed > balance:
            return _exceeded(state, quota, workflow, account, needed, balance)
        free = balance - spending.held_for_calls(state, quota, workflow, kind) - needed
        if need and free < 0:
            scope = QUOTA_PREFIX + state.quotas.names[quota]
            blocked = blocked or Throttled(BUDGET_HELD, HELD_POLL_MS, scope, kind)
        share = max(0, free) // AHEAD_SHARE
        funded = min(funded, calls * share // max(1, spending.weigh(weights, extra)))
        if dearest := INPUT in weights and max(_token_weights(weights)):
            margin = min(margin, share // dearest)
    return Funding(funded, margin, blocked)


def _hard_accounts(state: State, meter: CallsBilled) -> Iterator[tuple[int, str, Account, Weights]]:
    for quota, workflow, by_kind in spending.call_tariffs(state, meter):
        work.spend(10)
        for account in (
            () if quota in state.quotas.soft else state.budgets.accounts(quota, workflow)
        ):
            if (weights := by_kind.get(account.budget.kind)) is not None:
                yield quota, workflow, account, weights


def _check_zero_limit(state: State, meter: CallsBilled) -> Rejection | None:
    """Reject the calls of a quota that may have none of the provider's rate."""
    quotas = state.quotas
    for kind in () if meter.allocated else spending.request_kinds(state, meter.name):
        column = state.kinds.column(kind)
        for row in quotas.chain(quotas.charged_row(meter.agent_type)) if column >= 0 else ():
            if quotas.limit.item(row, column) == 0 and row not in quotas.soft:
                return Rejection(
                    rejections.QUOTA_EXCEEDED, "caller", quotas.names[row], ((f"limit.{kind}", 0),)
                )
    return None


def _check_priced(state: State, meter: CallsBilled, estimate: Vector) -> Rejection | None:
    table = state.budgets.prices
    counts = dict(estimate)
    prices = table.of_model(meter.name, meter.model)
    missing = [each for each in (INPUT, OUTPUT) if each not in prices]
    if not missing:
        return None
    if any(each in counts for each in TOKEN_DIMENSIONS):
        is_priced = len(missing) < 2 and not any(
            each in counts or TOKENS in counts for each in missing
        )
    else:  # A call without a model, such as an upload, uses none.
        is_priced = bool(prices) if meter.model else table.has_provider(meter.name)
    if is_priced:
        return None
    words = [f"{meter.name}:{each}=PRICE" for each in missing]
    words += ["--model", meter.model] if meter.model else []
    return Rejection(rejections.UNPRICED_MODEL, "caller.model", shlex.join(words))


def _exceeded(
    state: State, quota: int, workflow: str, account: Account, needed: int, balance: int
) -> Rejection:
    kind = account.budget.kind
    numbers = (
        (f"asked_time.{kind}", min(-(-needed // SECOND_MS), NUMBER_MAX)),
        (f"left_time.{kind}", max(0, balance // SECOND_MS)),
        (f"budget_time.{kind}", account.budget.amount),
        (RENEWS_AT, account.renews_ms(state.now_ms)),
    )
    field = "caller.workflow_id" if workflow else "usage"
    name = state.quotas.names[quota]
    blocker = Blocker(BUDGET, kind, name).encode()
    return Rejection(rejections.BUDGET_EXCEEDED, field, name, numbers, blocker=blocker)
