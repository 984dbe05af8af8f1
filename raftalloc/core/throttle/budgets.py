"""Decide how much of a token request or permit the caller's budgets can pay for.

A `meter` parameter here only identifies the payer: the provider (`name`), model, principal, agent
type and workflow. `weights` convert a bill's tokens and requests to a budget's unit. A *tariff* is
the weights for the budgets of one quota or workflow.

All budgets count in unit-ms, as those for CPU time do, even if they limit tokens or money. One
token is one unit-second, or 1,000 unit-ms. `balance`, `needed`, `unheld` and `allowance` are in
unit-ms. A rejection's numbers, such as `asked_time`, are in unit-seconds, which for a token budget
means tokens.

Every hard budget that the calls spend is checked; those of soft quotas never reject. The strictest
decides:

- If the first call's estimate exceeds the balance, it is rejected.
- If it fits the balance, but not beside other calls' budget holds, it waits: those may be released.
  `budget_queue` orders such calls.
- Further calls get at most a quarter of what then remains, so the last of a budget goes call by
  call.

A call of unknown size has a cautious estimate, of which only its `least` part must fit. All of it is
held, so few such calls run at once near the end of a budget.

For example, a balance is 1,000 tokens, of which 200 are held, and each call is estimated at 100.
The first leaves 700. A quarter of that is 175, which pays for one more call. Those 175 tokens are
also the *margin*: how far calls may exceed their estimates before the limiter must request tokens
again.
"""

import shlex
from collections.abc import Iterator
from typing import Final, NamedTuple

from raftalloc.core import work
from raftalloc.core.model import rejections
from raftalloc.core.model.accounting.billing import (
    BUDGET_HELD,
    COST_NANOS,
    COSTED,
    INPUT,
    OUTPUT,
    TOKEN_DIMENSIONS,
    CallsBilled,
)
from raftalloc.core.model.accounting.pricing import weigh
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.periods import COST, TOKENS
from raftalloc.core.model.quotas.quota_spec import SECOND_MS
from raftalloc.core.model.rejections import NUMBER_MAX, Rejection
from raftalloc.core.model.rejections.codes import RENEWS_AT
from raftalloc.core.model.resources.sum_kinds import sum_kind_of
from raftalloc.core.model.scheduling.blockers import BUDGET, Blocker
from raftalloc.core.model.throttling.throttle import COST_MAX, QUOTA_PREFIX, Throttled
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.quota import spending
from raftalloc.core.quota.delegation import undelegated_balance
from raftalloc.core.state.quotas.accounts import Account
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.meters import Weights
from raftalloc.core.throttle.budget_queue import BudgetQueue, BudgetWait

AHEAD_SHARE: Final = 4
"""Beyond its first call, a token request takes at most one part in this many of a budget's free balance."""
HELD_POLL_MS: Final = 250
"""When a call that waits for other calls' budget holds should try again."""
_NANOS_PER_MARGIN_TOKEN: Final = 1_000
_WORKFLOW_LABEL: Final = ", workflow:"


class Funding(NamedTuple):
    """The budgets' decision.

    Attributes:
        calls: The calls that they can pay for beyond the first.
        margin: The tokens by which calls may exceed their estimates before the next token request.
        blocked: Set if the first call must wait for other calls' budget holds.
        wait: What it then waits for.
    """

    calls: int
    margin: int = COST_MAX
    blocked: Throttled | None = None
    wait: BudgetWait | None = None


def is_budgeted(state: State, meter: CallsBilled) -> bool:
    """Return whether any budget can reject a holder's calls."""
    return any(
        tariff.quota not in state.quotas.soft for tariff in spending.call_tariffs(state, meter)
    )


def has_cost_budget(state: State, meter: CallsBilled) -> bool:
    """Return whether a cost budget can reject a holder's calls."""
    return any(
        COST in tariff.weights and tariff.quota not in state.quotas.soft
        for tariff in spending.call_tariffs(state, meter)
    )


def is_priced(state: State, meter: CallsBilled) -> bool:
    """Return whether a holder's calls cost money."""
    return any(state.budgets.prices.of_calls(meter.name, meter.model).values())


def list_balances(state: State, meter: CallsBilled) -> Iterator[tuple[str, int, Weights]]:
    """Yield a key, the unheld balance and the weights of each budget that can reject a holder's calls."""
    for quota, workflow, account, weights in _hard_accounts(state, meter):
        held = spending.held_for_calls(state, quota, workflow, account.budget.kind)
        left = undelegated_balance(state, quota, account, workflow) - held
        yield f"{quota} {account.budget.key} {workflow}", left, weights


def fund(
    state: State,
    meter: CallsBilled,
    need: Vector,
    extra: Vector = (),
    calls: int = 0,
    least: Vector = (),
    *,
    queue: BudgetQueue,
) -> Funding | Rejection:
    """Check the estimate `need`, and `calls` further calls whose estimates sum to `extra`.

    `need` is empty for a limiter that requests tokens in advance. That is never rejected, but may get no calls.
    """
    if rejection := _check_zero_limit(state, meter):
        return rejection if need else Funding(calls=0)
    funded_calls = calls
    margin = COST_MAX
    blocked = None
    wait = None
    is_price_checked = False
    for quota, workflow, account, weights in _hard_accounts(state, meter):
        kind = account.budget.kind
        # Prices depend only on the model, so one check serves all cost budgets.
        if kind == COST and not is_price_checked:
            if need and (rejection := _check_priced(state, meter, need)):
                return rejection
            if extra and _check_priced(state, meter, extra):
                funded_calls = 0  # Only the further calls lack a price, so the first may go.
            is_price_checked = True
        if not weights:  # A cost budget, and a model that is free or has no price.
            continue
        # A call whose estimate weighs nothing still needs a positive balance.
        needed = max(1, weigh(weights, least or need)) if need else 0
        # Amounts delegated or committed to allocations are not available to calls.
        balance = undelegated_balance(state, quota, account, workflow)
        if need and needed > balance:
            return _exceeded(state, quota, workflow, account, needed, balance)
        scope = QUOTA_PREFIX + state.quotas.names[quota]
        budget = f"{kind} of {scope}{_WORKFLOW_LABEL}{workflow}"
        held = spending.held_for_calls(state, quota, workflow, kind)
        # The balance after other calls' holds, the waiters ahead and this first call.
        unheld = queue.room(budget, balance - held) - needed
        if need and unheld < 0 and not blocked:
            blocked = Throttled(BUDGET_HELD, HELD_POLL_MS, scope, kind)
            claim = min(max(needed, weigh(weights, need)), NUMBER_MAX)
            wait = BudgetWait(budget, least or need, claim)
        if least:
            unheld -= max(0, weigh(weights, need) - needed)
        allowance = max(0, unheld) // AHEAD_SHARE  # The limit for further calls.
        extra_spending = max(1, weigh(weights, extra))
        funded_calls = min(funded_calls, calls * allowance // extra_spending)
        margin = min(margin, _token_margin(weights, allowance))
    return Funding(funded_calls, margin, blocked, wait)


def awaited_holds(state: State, record: RateDrawn) -> int:
    """Return the amount held of the budget that a sleeper waits for, or 0 if it waits for none."""
    if not record.awaited_budget:
        return 0
    quota = state.quotas.row(record.limiting_scope.removeprefix(QUOTA_PREFIX))
    _, _, workflow = record.awaited_budget.partition(_WORKFLOW_LABEL)
    return spending.held_for_calls(state, quota, workflow, record.limiting_dimension)


def _token_margin(weights: Weights, allowance: int) -> int:
    """Return the tokens that `allowance` buys at the highest price, or `COST_MAX` if tokens are free."""
    highest_weight = max(weights.get(dimension, 0) for dimension in TOKEN_DIMENSIONS)
    highest_weight = max(highest_weight, weights.get(COST_NANOS, 0) * _NANOS_PER_MARGIN_TOKEN)
    return allowance // highest_weight if highest_weight else COST_MAX


def _hard_accounts(state: State, meter: CallsBilled) -> Iterator[tuple[int, str, Account, Weights]]:
    """Yield `(quota row, workflow, account, weights)` for each budget that can reject the calls.

    A budget with no entry in the tariff (None), such as one for CPU time, is skipped: calls do not spend
    it. A cost budget with empty weights is yielded, so that `fund` can reject a model without a price.
    """
    for quota, workflow, by_kind in spending.call_tariffs(state, meter):
        work.spend(10)
        if quota in state.quotas.soft:
            continue
        for account in state.budgets.accounts(quota, workflow):
            weights = by_kind.get(account.budget.kind)
            if weights is not None:
                yield quota, workflow, account, weights


def _check_zero_limit(state: State, meter: CallsBilled) -> Rejection | None:
    """Reject the calls of a quota if it or an ancestor has a hard limit of 0 on the provider's rate.

    The rate is a resource kind such as `api_quota.NAME`. Without this check, a quota that may not
    allocate any could still call the provider without an allocation.
    """
    quotas = state.quotas
    if meter.allocated:  # The allocation was checked against the quota when it was granted.
        return None
    kinds = list(spending.request_kinds(state, meter.name))
    if state.kinds.sums:
        kinds += [sum_kind_of(kind) for kind in kinds]
    for kind in kinds:
        column = state.kinds.column(kind)
        if column < 0:  # The kind is unknown, so no quota limits it.
            continue
        for row in quotas.chain(quotas.charged_row(meter.agent_type)):
            if quotas.limit.item(row, column) == 0 and row not in quotas.soft:
                numbers = ((f"limit.{kind}", 0),)
                return Rejection(rejections.QUOTA_EXCEEDED, "caller", quotas.names[row], numbers)
    return None


def _check_priced(state: State, meter: CallsBilled, estimate: Vector) -> Rejection | None:
    """Reject a call that a cost budget would count as free for lack of a price."""
    table = state.budgets.prices.calls
    prices, _, source, own = table.of_model(meter.name, meter.model)
    counts = dict(estimate)
    if not source:
        counts = {COSTED.get(dimension, dimension): count for dimension, count in estimate}
    elif any(dimension in COSTED for dimension in counts) and not any(
        dimension in counts and dimension not in own for dimension in TOKEN_DIMENSIONS
    ):
        return None
    missing = [dimension for dimension in (INPUT, OUTPUT) if dimension not in prices]
    if not missing:
        return None
    if any(dimension in counts for dimension in TOKEN_DIMENSIONS):
        # One price suffices if the call has no tokens that could be of the other dimension.
        # `TOKENS` counts those that the caller did not split into input and output.
        may_use_missing = TOKENS in counts or any(dimension in counts for dimension in missing)
        is_priced = len(missing) == 1 and not may_use_missing
    elif meter.model:  # Without a token estimate, any price for the model will do.
        is_priced = bool(prices)
    else:  # A call without a model, such as an upload, uses no tokens.
        is_priced = table.has_provider(meter.name)
    if is_priced:
        return None
    # The subject lists the missing prices as command-line arguments, for the remedy.
    arguments = [f"{meter.name}:{dimension}=PRICE" for dimension in missing]
    if meter.model:
        arguments += ["--model", meter.model]
    return Rejection(rejections.UNPRICED_MODEL, "caller.model", shlex.join(arguments))


def _exceeded(
    state: State, quota: int, workflow: str, account: Account, needed: int, balance: int
) -> Rejection:
    """Build the rejection for an exhausted budget. Its amounts are in unit-seconds, not unit-ms."""
    kind = account.budget.kind
    requested = -(-needed // SECOND_MS)  # Rounded up.
    committed = min(sum(account.call_commitments) // SECOND_MS, NUMBER_MAX)
    numbers = (
        (f"asked_time.{kind}", min(requested, NUMBER_MAX)),
        (f"left_time.{kind}", max(0, balance // SECOND_MS)),
        (f"budget_time.{kind}", account.budget.amount),
        (RENEWS_AT, account.renews_ms(state.now_ms)),
        *([(f"committed_time.{kind}", committed)] if committed else ()),
    )
    field = "caller.workflow_id" if workflow else "usage"
    name = state.quotas.names[quota]
    blocker = Blocker(BUDGET, kind, name).encode()
    return Rejection(rejections.BUDGET_EXCEEDED, field, name, numbers, blocker=blocker)
