"""Rate limiting decisions: replicated token buckets with fair queuing, breakers and AIMD.

A *provider* is an API that is called, and has a *limit* for each *scope* of callers: all of them, a
quota, an agent or an allocation. A limit has a token *bucket* for each of its rates. A call's *cost* is
the tokens that it takes in each *dimension*, such as requests or output tokens. AIMD (additive increase,
multiplicative decrease) adapts the provider's rate to its 429 responses.

A *holder* is a client's limiter, which admits many calls locally, or a permit for one call. Three words
mean something else here than in the scheduler:

    draw   a holder's request for tokens, not an allocation made from a reservation
    hold   tokens that were granted but not yet charged, not capacity kept for a request
    claim  tokens that a waiting holder keeps from those behind it, not a preemptor's capacity

The `state.rules.NAME` flags are defined in `core/model/rules.py`. They keep older clusters deciding as
released.

Start with `draws`. docs/internals/throttling.md explains why the rate is never exceeded.

    draws        draws and permits
    callers      the limits that apply to a caller
    buckets      refill and reconfiguration
    fair_queue   who gets scarce tokens
    sleepers     when a waiting holder should draw again
    retries      draws that need no log entry
    grants       rates reserved for allocations
    fallback     rates set aside for outages
    billing      the bills of calls
    budgets      the calls that budgets can pay for
    reports      whose feedback about the provider counts
    circuits     the groups of calls that can be stopped together
    containment  which of them an error stops
    breakers     opening and closing their breakers
    tallies      recent outcomes, and the breaker that they open
    health       breaker, pause, billing block and AIMD
    limits       operator commands
    timers       expiry and cleanup
    invariants   consistency checks
"""
