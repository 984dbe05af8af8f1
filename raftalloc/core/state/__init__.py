"""Data structures of the replicated state, with their derived indexes and caches.

Start with `root.State`, then `fleet`, `allocations`, `quotas` and `queue`. Conventions:

- A *derived* field is left out of snapshots and can be rebuilt from the stored fields.
- A *row* indexes the arrays of the fleet, the allocation table or the quota tree; -1 means none.
- A *supplier* is a node or a provider. Each resource kind has a *column* in the capacity arrays.
- `dict[K, None]` serves as a set with a deterministic iteration order.
- The `state.rules.NAME` flags are defined in `core/model/rules.py`. They keep older clusters deciding
  as released.
- `evolve` is the package that applies events to these structures. `settle` runs between commands to
  fire due timers and start pending requests.
"""
