"""Replica-to-replica protocols that run alongside Raft.

Start with `gossip`, which carries divergence checks and skipped entries. `snapshot_transfer` and
`event_repair` bring a lagging replica up to date.
"""
