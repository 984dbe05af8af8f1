"""Pending requests and the capacity that is kept for them.

Start with `pending.Queue`, which groups equivalent requests into `buckets`. `planned_starts` holds
their backfill plans, and `waits` the like for migrations and reservations.
"""
