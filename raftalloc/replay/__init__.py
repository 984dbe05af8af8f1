"""Replay recorded workloads to evaluate scheduling (see docs/guides/analyze.md).

    traces           read task and node CSV files and turn tasks into commands
    offline          drive the state machine in simulated time (start here)
    live             drive a running cluster through the client at a chosen speed
    counterfactual   decide a cluster's own log again under different settings
    report, chart    JSON and SVG output

All modes compute their statistics with `raftalloc.analytics`.

Policy evaluation preserves holding times, not release times, because work takes equally long
whenever it starts.
"""
