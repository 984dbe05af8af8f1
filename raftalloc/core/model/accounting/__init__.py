"""Prices, costs and the usage that providers bill.

This is how the code, here and in other packages, keeps the rules of docs/concepts/money.md. Paths are under
`raftalloc/`.

Cost of usage
-------------

`PriceTable(prices, at_ms)` in `core/model/accounting/pricing.py` has the prices of one time. Every cost comes
from it, apart from the list price that a caller computes for its call. A span that crosses a price change is
cut at `effective_times`, and each part takes its own table.

`ResourcePrices.scaled_cost` prices an amount of a resource, and `weigh(table.of_calls(provider, model), bill)`
prices a call.

A *load* is a cost for each millisecond. All amounts are integers, so every replica gets the same result.

The list is a history of entries (`price_history.py`), to which the leader adds (`server/edits/prices/`). A past
date corrects reports, and the earlier spending of budgets that are created later. An own price and an imported
one have separate histories, which `call_prices.py` lays over each other. The time before a cluster's switch to
rules 14 keeps the older order (`call_prices_rules13.py`), so its bills read as they did.

Charged quotas
--------------

A running budget charges the path of quotas that work has while it runs, and the rollups store that path.
`core/throttle/payers.py` refuses the calls that no budget would count.

Commitments
-----------

The *uncommitted balance* is the budget less spending and commitments. It never rises between events, which lets
the scheduler retry a blocked request only after an event. Running totals keep the check independent of the
number of allocations.

`checks.check_budgets` is the one check of allocations. Each change to a grant gives it a `Charge`:

    A grant, or a requeue: The request, for its duration, at the price of the dearest node that it could ever
        run on (`request_costs.py`).
    An extension: The allocation, for the extra time, at the price of its suppliers (`grant_changes.py`).
    A resize: The growth, until the end, at the price of its node, and the dearest providers.
    A migration: The difference in price, until the end, at the price of the old and the new suppliers
        (`grant_changes.py`).

Each uses the highest price that is scheduled before the end. The totals have two parts:

- `Commitments` has the present loads. Under a rolling budget, it assumes that the window already holds the past
  spending of a long allocation. That is false after a resize, a move or a price rise. For one window after such
  an event, the account therefore looks for the step at which the window is fullest.
- `Rises` has the loads that begin with an event: a scheduled price, or the end of a migration's original. A
  price cut frees its commitment when it takes effect.

A price that is set after admission can still overspend a budget. `server/budget_warnings.py` compares the
budgets before and after such a write, and a plan gets the same warnings from `WhatIf`. Work without a duration
is preempted when the uncommitted balance reaches zero, unless the budget has `,refuse`.

`core/query/budget_figures.py` gives every view its figures, and `server/convert/budget_holders.py` ranks the
allocations behind them.

Reservations
------------

A quota's cost account pays for a reservation's whole demand, and leaves the reserved kinds out of its draws
(`spending.prepaid_columns`). A draw therefore changes the account only if a move has left it on other
suppliers. `core/quota/window_costs.py` gives a reservation's part:

- While it is open, its load counts in `Commitments` like an allocation's. A standing one is open-ended work
  that is never a victim.
- `Windows` has what it will spend above that load: before it opens, after a scheduled price, and once it has
  all its suppliers. A kind without a supplier keeps the price class of the lost one, or takes that of its
  pool's template.

`window_checks.find_shortfall` checks a booking, a change or a move in each period that it covers, at the prices
of the chosen suppliers. Under a rolling budget, it checks the present balance and every later window in which
spending can peak. A grant that outlasts the current period must leave room for the windows that it meets.

Calendar periods
----------------

The core cannot read the time zone database. The leader's ticker compares the offsets of the price list's zone
with those in the state, and proposes `SetCalendar` if they differ (`service/billing_zone.py`). The command has
the clock changes of at least five years, and is repeated once a year. If they run out, the last offset stays in
force.

`Calendar` (`core/model/quotas/billing_calendar.py`) derives every boundary from the offsets. `CalendarSet`
moves the ends of the current periods, and the commitments are counted again. A new budget reads its earlier
spending from the start of the zone's own period, as the bill does.

A request that outlasts a period is charged for the longest period that begins before its end
(`Account.longest_ms`). So only a run that reaches a day of 25 hours pays for 25. That length must not fall
between events, or a blocked request would miss its retry. The leader therefore repeats `SetCalendar` after each
long period has ended.

New budgets
-----------

Only the rollups know what a team spent before its budget existed, and an observer must not block a limit. So a
new budget takes two entries:

1. `ApplyQuotas` creates the account, which counts from that millisecond. `EarlierSpendingAwaited` marks its
   balance as incomplete.
2. Whichever replica leads waits for an entry with a later time, reads the rollups up to that millisecond, and
   proposes `CountEarlierSpending` (`server/servicers/new_budgets.py`). It names the time of the first entry,
   and applies only while the mark is there. A retry or a second leader therefore adds nothing.

The reply to the first command waits for the second, for up to four seconds by default. If the budget turns out
to have been spent when it was set, the account is *sparing*: it preempts none of that moment's work until it
has had a balance again. A rolling budget might never have one, so it spares for one window at most.

`what-if` runs the same commands on its fork. The query worker cannot read the rollups, so a simulation that
adds a budget runs twice. The first run finds the budgets, and the second gets their real spending and adds what
its own steps have spent (`server/worker/simulated_budgets.py`).
"""
