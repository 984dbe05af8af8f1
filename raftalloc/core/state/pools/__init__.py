"""Resource pools.

Start with `definitions`. `history` holds what an elastic pool has learned from its orders.
"""
