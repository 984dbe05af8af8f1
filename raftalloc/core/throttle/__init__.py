"""Rate limiting decisions: replicated token buckets with fair queuing, breakers and AIMD.

A provider has a limit for each scope of callers, and a limit has a token bucket for each of its
rates. AIMD adapts the provider's rate to its 429 responses.

Start with `token_requests`. docs/internals/throttling.md explains why the rate is never exceeded,
and docs/internals/glossary.md defines the terms.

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
"""
