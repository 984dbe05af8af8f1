"""The quota tree, with its usage, budgets and tenants.

Start with `tree`. A quota limits what is in use at once, and a budget (`budgets`, `accounts`) what
is spent over time.
"""
