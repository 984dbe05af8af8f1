"""Apply runs of simple commands in bulk, using columns and a compiled kernel.

The fast path must produce the same state, events and outcomes as the slow path (decide and evolve),
byte for byte. When in doubt it stops and leaves the command to the slow path. Start with `runner`,
then `eligibility` and `kernel`.
"""
