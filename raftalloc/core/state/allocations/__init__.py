"""Active allocations and their indexes."""
