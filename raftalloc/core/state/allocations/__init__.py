"""Active allocations.

Start with `table`. `indexes` finds its rows by supplier and by label, and `demand_mix` summarizes
their demands for placement.
"""
