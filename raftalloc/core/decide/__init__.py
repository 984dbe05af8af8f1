"""Command handlers: validate a command against the state and produce its events.

A handler is a generator that yields events and returns an `Outcome` or a `Rejection`. It never
changes replicated state: `core.machine` applies each event before resuming it, so the code after a
`yield` reads the updated state.

Start with `allocations`. A variable named `row` is an index into the allocation table, the fleet or
the quota tree, and -1 means none. A time of 0 means never.

The `state.rules.NAME` flags are defined in `core/model/rules.py`, and keep older clusters deciding
as released. `work.spend` and `work.counted` let a long computation pause, and affect no decision.
"""
