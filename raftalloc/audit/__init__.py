"""The audit trail: records derived from event blocks, signed exports and the archive.

A record depends only on its own block, so it is the same on every replica and in every archive.
"""
