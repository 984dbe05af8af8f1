"""Value types of the state machine: commands, events, results and resource quantities.

Start with `commands` and `events`. The modules at this level concern every subject, and each of these
folders has one:

    resources/    custom kinds, GPU models and cards
    fleet/        nodes, pools and drains
    scheduling/   the terms of requests and reservations
    quotas/       quotas, budgets and periods
    accounting/   prices, costs and bills
    throttling/   rate limits
    cluster/      access control, audit, recovery and restores

Most of these records are storage formats; each module states its compatibility rules.
"""
