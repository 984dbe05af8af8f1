"""Replica services built on the deterministic core, independent of transport and storage.

Start with `fsm.engine`, which applies committed log entries, and `leader.proposer`, which creates
them. `reads` and `watch` serve queries and event streams; `peers` holds the replica-to-replica
protocols outside Raft.
"""
