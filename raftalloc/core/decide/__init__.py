"""Command handlers: validate a command against the state and produce its events.

A handler is a generator that yields events and returns an `Outcome` or a `Rejection`. It never
changes replicated state: `machine` applies each event before resuming it. Start with `allocations`.
"""
