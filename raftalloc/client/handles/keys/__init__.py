"""Let one caller at a time run a step that several callers request with the same idempotency key.

docs/reference/clients.md gives the steps for callers that share a key. The leader sets `same_caller` by
comparing a retry's `caller_id` with the one in the first attempt's log entry. Renewal events only let a
duplicate give up early. No guarantee depends on them, or on a client's clock.
"""
