"""The rotation: each CI run takes one share of the costly tests, so that none of them goes stale."""

import zlib
from collections import defaultdict

SHARES = 40
FILE_SHARES = 2
CASE_SHARES = 4


def is_due(test_id, turn):
    """Return whether a heavy test runs in a turn. Adding or removing other tests does not move it."""
    return zlib.crc32(test_id.encode()) % SHARES == turn % SHARES


def sample_slow(test_ids, turn):
    """Return the slow tests of a turn: in half of the files, a quarter of each function's cases, and at least one."""
    visit, file_share = divmod(turn, FILE_SHARES)
    by_function = defaultdict(list)
    for test_id in sorted(test_ids):
        path = test_id.partition("::")[0]
        if zlib.crc32(path.encode()) % FILE_SHARES == file_share:
            by_function[test_id.partition("[")[0]].append(test_id)
    sample = set()
    for cases in by_function.values():
        step = min(len(cases), CASE_SHARES)
        sample.update(cases[visit % step :: step])
    return sample
