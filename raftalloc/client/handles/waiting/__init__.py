"""Join the queue, keep a place in it, and learn of the grant.

A short wait in `acquire` or `requires` takes one call, because the leader holds its reply until the grant, for
at most 1.5 s. This applies to a request for one member with `renews_wait`, no idempotency key and a lease of at
least 20 s. Other waits take three steps:

1. `joining` joins the queue with ordinary calls, repeated until `wait` ends. Up to 512 requests of a priority
   join at once.
2. `renewals` keeps the place, with one `RenewWait` for up to 128 requests.
3. `polls` learns of the grant, with one `WaitForGrant` for up to 128 requests.

If half of the first lease may have passed before a grant arrives, `acquire` renews it before the block starts
(`handles/late_grants`).
"""
