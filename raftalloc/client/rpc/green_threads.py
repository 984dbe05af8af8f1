"""Fail at once under gevent, where the client would freeze the whole process."""

import sys

from raftalloc.errors import InvalidRequest


def check_native_threads() -> None:
    """Raise if threads are greenlets. The background loop and gRPC's poller block in C code."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        raise InvalidRequest(
            "process",
            "is monkey-patched by gevent, but raftalloc needs native threads",
            "use threads, processes or asyncio, as with `celery worker --pool threads` or "
            "`gunicorn --worker-class gthread`",
        )
