"""Reliable RPCs to a replicated cluster.

Start with `retry`. It picks a replica with `routing`, and sends each attempt through `transport`.
`session_writes` makes writes idempotent, `shedding` handles overload, and `long_polls` sends the calls
that wait for a change.
"""
