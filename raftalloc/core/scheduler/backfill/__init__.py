"""Backfill: plans for blocked requests, and the requests that may overtake them.

A *plan* (`PlannedStart`, recorded as `Promised`) keeps resources for one pending request:

    planned start   from a time at which enough allocations are known to have ended
    overdue hold    until it expires, as allocations without an end time finish
    claim           as its victims leave; `core.preemption` makes these

Start with `planning`, which decides who gets a plan.

    making a plan       `start_search`, on top of `forecast`; `unplannable` avoids repeats
    respecting plans    `protected_starts`, `planned_quota`, `planned_topology`
    passing a plan      `precedence`, `shortest_first`
    dropping a plan     `validation`
    explaining a wait   `blocking_plan`

Only the *head*, or first request, of a queue *bucket* of alike requests gets a planned start or hold.
A *slot* is a bucket's index in the bucket arrays. An *overdue* request ranks above every priority.

`state.rules.NAME` flags are defined in `core/model/rules.py`, and keep older clusters deciding as
released.
"""
