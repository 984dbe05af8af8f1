"""Decide when requests start.

Start with `admission`, the scheduling loop. It takes requests in the order given by `ordering`,
checks quota and capacity with `feasibility`, and protects earlier requests with `backfill`.
"""
