"""Usage rollups: time series folded from the event log, which outlive it.

measures   the measures and their dimensions
query      queries and their results
"""
