"""The wal package."""
