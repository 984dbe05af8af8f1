"""`raftalloc analyze`. `main` has the commands, `text` the tables and charts, `records` JSON and CSV."""
