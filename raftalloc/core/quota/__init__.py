"""Quota enforcement: limits, borrowing, budgets, bursts and automatic adjustments.

Start with `checks`, which decides whether the quota tree allows a request.
"""
