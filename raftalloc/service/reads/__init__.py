"""Queries beyond the current state: history, past states, what-if runs and forecasts.

Start with `history` for event store lookups and `past_states` for the query worker pool.
"""
