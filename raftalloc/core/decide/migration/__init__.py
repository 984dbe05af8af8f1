"""Migration of live allocations to other nodes.

Start with `moves`, which migrates one allocation. `drains` clears a whole node or provider, and
`waits` lets the allocations that fit nowhere compete for capacity.
"""
