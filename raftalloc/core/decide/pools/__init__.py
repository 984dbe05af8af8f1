"""Commands and timers of pools.

Start with `definitions`. `evictions` clears a node that moved to another pool. For elastic pools,
`scaling` orders and retires nodes, and `consolidation` empties nodes so that they can be retired.
"""
