"""Quota enforcement: limits, borrowing, budgets, bursts and automatic adjustments.

Start with `checks`, which decides whether the quota tree allows a request.

Terms:
    Quota spec: A quota's settings beyond limits and weight. Stored as `allowance`.
    Headroom: The usage that a quota rule still allows.
    Load: A quota's usage, less what fits in the quota that its descendants do not lend.
    Budget account: One budget's spending, in *unit-ms*: one canonical unit for one millisecond.
"""
