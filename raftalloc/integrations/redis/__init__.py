"""Export to Redis. Needs the `redis` extra."""
