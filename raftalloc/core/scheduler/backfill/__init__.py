"""Backfill: plans for blocked requests, and the requests that may overtake them.

`state.queue.plans` defines the kinds of plan. This package makes backfill plans and holds, only for the
head of a queue bucket. `core.preemption` makes claims. Start with `planning`, which decides who gets a plan.

    choosing requests   `lane_scan`, on top of `lanes`, `competitors` and `heads`
    making a plan       `start_search`, on top of `forecast`; `unplannable` avoids repeats
    respecting plans    `protected_starts`, `planned_quota`, `planned_topology`
    passing a plan      `precedence`, `shortest_first`
    dropping a plan     `validation`
    explaining a wait   `blocking_plan`
"""
