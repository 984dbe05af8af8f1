"""The analyses behind `raftalloc analyze`, computed from rollup queries.

Unlike the folds, they give estimates and use floats. Each takes a `Reader` and a validated request,
and runs in the rollup worker.
"""
