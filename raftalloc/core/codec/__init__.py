"""Storage formats of log entries, event blocks and snapshots. Start with `entries`."""
