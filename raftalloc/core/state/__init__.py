"""Data structures of the replicated state, with their derived indexes and caches.

Start with `root.State`, then `fleet`, `allocations`, `quotas` and `queue`.

`evolve` applies events to these structures. `dict[K, None]` serves as a set with a deterministic
iteration order. `docs/internals/glossary.md` defines the terms.

Every table that grows needs a way to shrink. `docs/reference/storage.md` has those that an operator
can notice. The others are:

- Allocation, queue, booking and node rows are reused.
- Per-agent usage, labels, queue buckets, plans, delegations and node settings go with their work or node.
- Configured quotas, pools, roles, rate limits, series, triggers and prices go when they are deleted.
- The older half of the quota lineage goes at about 32,768 deleted names.
- Workflow budget accounts go when the budget renews.
- A periodic sweep drops the unused agent IDs, workflow IDs and other strings.
- The oldest tombstone is overwritten.
- Sessions, idempotency keys, tokens, preemption counts and rate-limit records go after they expire.
- Derived and deleted rate limits go once their buckets are full, and an agent's buckets under a limit
  for each agent once they are full and idle.
- Stale timers are dropped when the heap has doubled.
- Caches are emptied at a fixed size, and some every hour.
"""
