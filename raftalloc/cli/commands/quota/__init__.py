"""`raftalloc quota` and its options, file format and tables. Start with `main`."""
