"""Command handlers: validate a command against the state and produce its events.

A handler is a generator that yields events and returns an `Outcome` or a `Rejection`. It never
changes replicated state: `core.machine` applies each event before resuming it, so the code after a
`yield` reads the updated state.

Start with `allocations`. `docs/internals/glossary.md` defines the terms. A time of 0 means never.
"""
