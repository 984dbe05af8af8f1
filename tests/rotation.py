"""The rotation: each CI run takes one share of the costly tests, so that none of them goes stale."""

import zlib
from collections import defaultdict

SHARES = 20
CASE_SHARES = 4


def is_due(test_id, turn):
    """Return whether a heavy test runs in a turn. Adding or removing other tests does not move it."""
    return zlib.crc32(test_id.encode()) % SHARES == turn % SHARES


def select_cases(test_ids, turn):
    """Return the slow tests that run in a turn: a quarter of each function's cases, and at least one."""
    by_function = defaultdict(list)
    for test_id in sorted(test_ids):
        by_function[test_id.partition("[")[0]].append(test_id)
    selected = set()
    for cases in by_function.values():
        step = min(len(cases), CASE_SHARES)
        selected.update(cases[turn % step :: step])
    return selected
