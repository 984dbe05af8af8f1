"""Quotas, budgets and their periods."""
