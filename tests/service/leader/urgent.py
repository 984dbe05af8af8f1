"""Stand in for a CRITICAL call that is in flight."""

from contextlib import contextmanager


@contextmanager
def urgent_call(turns):
    turns.begin_urgent_call()
    try:
        yield
    finally:
        turns.end_urgent_call()
