"""Data structures of the replicated state, with their derived indexes and caches.

Start with `root.State`, then `fleet`, `allocations`, `quotas` and `queue`. A "derived" field is
left out of snapshots and can be rebuilt from the stored fields. `dict[K, None]` serves as a set
with a deterministic iteration order.
"""
