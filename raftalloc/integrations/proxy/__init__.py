"""`raftalloc proxy`: a pass-through HTTP proxy that applies rate limits and budgets.

`server` listens, `gateway` admits each call, and `relay` forwards it. `leases` serves the
allocation API.
"""
