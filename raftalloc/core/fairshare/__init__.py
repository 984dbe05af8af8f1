"""Fair-share calculations over the quota tree.

Start with `drf`, which ranks agent types by current usage. `fair_tree` ranks them by historical
usage, and `entitlement` computes each quota's max-min fair amount.
"""
