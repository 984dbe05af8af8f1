"""Message transport between replicas. Start with `messages` (the schema) and `tcp`."""
