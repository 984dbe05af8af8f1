"""Raft consensus: delivers opaque entries to every replica in the same order.

Start with `node.member` for the API and `syncobj` for how the parts fit together. `protocol` runs
the algorithm on pysyncobj, `wal` is the write-ahead log and `transport` the network. See
docs/internals/consensus.md for the design.
"""
