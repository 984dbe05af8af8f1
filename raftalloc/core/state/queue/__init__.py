"""Pending requests and the capacity that is kept for them.

Start with `pending.Queue`, which groups equivalent requests into `buckets`. `order` states their order.
`plans` defines the kinds of plan. `planned_starts` indexes those of requests, and `waits` those of
migrations and reservations.
"""
