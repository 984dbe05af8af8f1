"""Rate limiting decisions: replicated token buckets with fair queuing, breakers and AIMD.

A provider has a limit for each scope of callers, and a limit has a token bucket for each of its
rates. AIMD adapts the provider's rate to its 429 responses.

Start with `token_requests`. The sections below explain why the rate is never exceeded, and define the terms.

    token_requests  tokens for limiters, and permits
    callers         the limits that apply to a caller
    agent_buckets   limits that each agent has for itself
    buckets         refill and reconfiguration
    fair_queue      who gets scarce tokens
    team_order      the order of teams in that queue
    sleepers        when a waiting holder should request tokens again
    retries         token requests that need no log entry
    grants          rates reserved for allocations
    held_rates      which rate serves an agent that has allocations
    fallback        rates set aside for outages
    billing         the bills of calls
    budgets         the calls that budgets can pay for
    budget_queue    who gets a budget that other calls hold
    reports         whose feedback about the provider counts
    circuits        the groups of calls that can be stopped together
    containment     which of them an error stops
    breakers        opening and closing their breakers
    tallies         recent outcomes, and the breaker that they open
    health          breaker, pause, billing block and AIMD
    pace            the observed rate, and its cut after a 429
    limits          operator commands
    timers          expiry and cleanup
    invariants      consistency checks

Terms
-----

Here a provider is an API that is called. `limits.py` defines *scope*, `callers.py` *route*, `billing.py` *cost*
and *bill*, `fair_queue.py` *rank* and *tag*, and `containment.py` *block* and *pause*.

    Copy: A limit with another's settings and its own buckets: a tenant's copy of an agent's limit, or an
        agent's copy of a limit for each agent.
    Holder: A client's *limiter*, which admits many calls locally, or a permit. Its *record* is its latest
        `RateDrawn` event.
    Token hold: The tokens that a holder was granted and has yet to report. Its *prepaid* part has already been
        taken out of the buckets.
    Earmark: The tokens that callers behind a holder in the fair queue must leave. Stored as `claim`.
    Team: A caller's quota, or the default quota if no operator has configured it.
    Tripped breaker: An open or half-open circuit breaker.

Holds and the bound
-------------------

A token request (the `Draw` RPC) places a hold, and only reported use lowers a bucket's level. Debiting first
and refunding later would let the bucket refill while clients still had tokens in hand.

In any interval of length `W`, a limit admits at most `burst + rate * W`. Each call admitted in it has, by its
end, either been charged or is covered by a hold. Charges and holds both come out of a level that started at no
more than `burst` and gained at most `rate * W`. This assumes that:

- Clients spend a grant within 1 s of requesting it, or on arrival within 5 s. The hold expires at 10 s.
- Calls cost no more than their estimates.
- `W` is cluster time. A full restart with most wall clocks ahead can refill the buckets once; a step cannot.

Holds are replicated, so a new leader has nothing to reconstruct. Unlike leases, they are not extended after an
outage: expiry charges them, which is always safe. If a holder expires while its calls still run, its
concurrency slots are freed, so that limit can be exceeded.

A limit for each agent keeps the same bound. Each agent is charged to its own copy of the limit, and a new copy
starts with full buckets. A copy is therefore removed only when it is full, with nothing held or leased.

Allocated rates
---------------

Suppose that a provider is registered with 600 requests a minute, and an agent holds 100 of them. Its allocation
has a bucket of 100, which starts full. Each call also draws on a bucket of 600 that all allocations share, so
releasing and acquiring again cannot add up bursts.

The agent now calls through a limiter that names no allocation, and `grants.py` finds the one that it holds.
Each token request takes either those 100 or the unreserved 500, and is charged there. `held_rates.py` prefers
the allocation, which is already paid for, unless its bucket is no longer full and the other would grant more. A
call on the allocation spends a budget of requests only if the allocation does not pay into that budget.

Retries
-------

Token requests use no session. A holder's state is its latest `RateDrawn` event, so a repeated sequence number
gets the same answer and writes no event. A request gives the holder's total use and the amount to `keep`, not
differences, so the next request repairs a lost one.

Waiting
-------

The cluster never pushes a grant, because the time to spend the grant must start on the client's clock. The
leader only wakes a waiter (`sleepers.py`), which then repeats its token request.

Bills and budgets
-----------------

A client admits a call only from its budget holds, and an expired hold is charged, so spending plus holds covers
every admitted estimate (`billing.py`).

An expired hold is only an estimate, so an LLM response waits for the token request that carries its bill
(`client/throttle/reports.py`). That request is not paced, and requests nothing ahead. Responses that end while
another request is outstanding wait for its reply too, and then share one. Once an LLM call has ended, a lost
limiter is not billed for the calls that it had only requested ahead.

A holder's *meter* has the totals that it has been billed. The meter normally outlives the holder by seven days,
so that a repeated report is not billed twice. Only the newest 16,384 meters are kept in this way.

When a late report replaces an estimate, the budget gets a refund. The refund is at most what that meter and
that budget period were charged as estimates. If the meter is gone when the report arrives, the estimate stays
charged.

A meter carries the commitments of background calls among its estimates, in dimensions that start with
`committed_`. Reports skip those. An account keeps them apart from its spending, so they refuse new work, but
reach no threshold and preempt nothing.

Calls affect allocation only through budgets. Start estimates assume no further calls, and a policy evaluation
that has diverged replays calls only while there are budgets.
"""
