"""Data structures of the replicated state, with their derived indexes and caches.

Start with `root.State`, then `fleet`, `allocations`, `quotas` and `queue`.

`evolve` applies events to these structures. `dict[K, None]` serves as a set with a deterministic
iteration order. `docs/internals/glossary.md` defines the terms.
"""
