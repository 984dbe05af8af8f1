"""The upkeep of the snapshots from which past states are rebuilt."""
