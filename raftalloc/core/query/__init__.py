"""Read-only queries over the state.

Start with `views` for lookups and listings, or `explain` for the reasons a request cannot start.
"""
