"""Rate limits, their holders and their billing.

Start with `limits`. The package `core.throttle` makes the decisions, and defines the terms.
"""
