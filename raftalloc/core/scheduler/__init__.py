"""Decide when requests start. `docs/internals/scheduling-cycle.md` shows how the parts fit.

Start with `admission`, the scheduling loop. `starting` starts one request, and `feasibility` checks it.

    order/            which pending request goes first
    screening/        which pending requests are worth trying
    backfill/         plans that keep capacity for blocked requests, and what may overtake them
    reservations/     booking capacity for a window, and allocating from it
    capacity_waits/   migrations and reservations that compete with requests for capacity
    pools/            how many nodes each elastic pool should have

`grants`, `rejections` and `attribution` describe the outcome of an attempt, and `requeue` turns a
victim back into a request. `bucket_groups` and `turn` only save work. A module named `rulesN` runs only
under rules version N or older.

`docs/internals/glossary.md` defines the terms.
"""
