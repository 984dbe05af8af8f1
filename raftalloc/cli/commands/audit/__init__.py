"""`raftalloc audit`: read, export and verify the audit trail."""
