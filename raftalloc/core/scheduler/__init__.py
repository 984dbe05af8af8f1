"""Decide when requests start. `docs/internals/scheduling-cycle.md` shows how the parts fit.

Start with `admission`, the scheduling loop, and `feasibility`, which checks one request.

    order/            which pending request goes first
    backfill/         plans that keep capacity for blocked requests, and what may overtake them
    reservations/     booking capacity for a window, and allocating from it
    capacity_waits/   migrations and reservations that compete with requests for capacity
    pools/            how many nodes each elastic pool should have

`grants`, `rejections` and `attribution` describe the outcome of an attempt, and `requeue` turns a
victim back into a request. `screening`, `pruning` and `turn` only save work. `refill_wait` runs only
without the rule `full_burst_refill`.

Terms used throughout:

    member     one allocation of a request; those of a *gang* start together
    option     a request's primary demand, or one of its alternatives
    bucket     the pending requests that differ only in duration, in arrival order
    head       the first request of a bucket
    slot       a bucket's index in the arrays of `state.queue.buckets`
    class      a request's priority plus its *level*, the steps that it has gained by ageing
    overdue    starved, and so ranked above every priority
    plan       resources kept for a pending request; a preemptor's plan is a *claim*
    supplier   a node, or a *provider* of cluster-wide resources
    row        an index into the fleet, allocation or quota arrays; a *column* is a resource kind

`Column` is the type of any integer array, and `Mask` of a boolean one. `work.spend` and
`work.counted` count effort so that a long computation can pause, and affect no decision.

`state.rules.NAME` flags are defined in `core/model/rules.py`, and keep older clusters deciding as
released.
"""
