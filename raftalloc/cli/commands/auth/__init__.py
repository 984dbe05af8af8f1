"""`raftalloc auth`: roles, bindings, bearer tokens and revocation."""
