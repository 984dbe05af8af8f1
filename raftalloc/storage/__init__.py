"""Storage for event blocks, secondary indexes and snapshots, all treated as opaque bytes.

Start with `directory` for the on-disk layout and `rocks` for the event store, which `process` runs
in a child process. `snapshots` and `backups` define their file formats. The Raft log is stored
separately, by `raftalloc.raft.wal`.
"""
