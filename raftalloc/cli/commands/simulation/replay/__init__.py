"""`raftalloc replay`. `main` chooses among `single`, `comparison`, `elastic` and `protocol`."""
