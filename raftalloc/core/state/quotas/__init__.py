"""The quota tree, with its usage, budgets and tenants."""
