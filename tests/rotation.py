"""The rotation: each CI run takes one share of the heavy tests, so that none of them goes stale."""

import zlib

SHARES = 20


def is_due(test_id, turn):
    """Return whether a heavy test runs in a turn. Adding or removing other tests does not move it."""
    return zlib.crc32(test_id.encode()) % SHARES == turn % SHARES
