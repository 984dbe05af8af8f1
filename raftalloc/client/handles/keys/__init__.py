"""Let one caller at a time use a request that several callers made with the same idempotency key."""
