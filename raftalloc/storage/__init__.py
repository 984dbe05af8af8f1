"""Storage for event blocks, secondary indexes and snapshots, all treated as opaque bytes.

Start with `directory` for the on-disk layout and `rocks` for the event store, which `process` runs
in a child process. `snapshots` and `backups` define their file formats. The Raft log is stored
separately, by `raftalloc.raft.wal`.

Each format is specified in the docstring of its module, under `raftalloc/`:

- The data directory: `storage/directory.py`
- The `blank` marker of embedded data: `manager/embedded_data.py`
- The write-ahead log: `raft/wal/segments.py`, `raft/wal/records.py`
- The event store and snapshots: `storage/rocks.py`, `storage/snapshots.py`
- The rollups: `storage/rollups.py`
- Commands and events: `core/codec/entries.py`, `core/encoding/layout.py`, `core/columnar/columns.py`
- Backups: `storage/backups.py`
- Encrypted values, and key rotation: `security/keyring.py`, `server/wiring/rekey.py`
- Audit exports and archives: `audit/checkpoints.py`, `audit/export.py`, `audit/archive.py`
"""
