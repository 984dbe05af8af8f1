"""Let one caller at a time run a step that several callers request with the same idempotency key."""
