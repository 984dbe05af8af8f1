"""Rate limiters that request tokens from the cluster in bulk and admit calls locally.

`limiter` and `permit` are the public API. `state` makes every decision, without I/O or a clock, and
`driver` connects it to an event loop and the Draw RPC.
"""
