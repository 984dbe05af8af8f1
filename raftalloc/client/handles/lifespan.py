"""Recognize the task that holds a running ASGI server's lifespan.

That task does no work: it waits in `receive` for the shutdown, while other tasks serve requests.
"""

import asyncio
import signal
import threading


def is_serving_lifespan(task: asyncio.Task[object]) -> bool:
    """Return whether the task is between startup and shutdown, in a server that SIGTERM would stop.

    A test client runs a lifespan in another thread, or handles no signal.
    """
    is_main_thread = threading.current_thread() is threading.main_thread()
    if not (is_main_thread and callable(signal.getsignal(signal.SIGTERM))):
        return False
    graph = asyncio.capture_call_graph(task)
    # The coroutine of a finished task has no frame.
    frames = list(filter(None, (each.frame for each in graph.call_stack))) if graph else []
    awaited = [each.f_code for each in frames]
    for frame in frames:  # One of them is the call `application(scope, receive, send)`.
        scope = frame.f_locals.get("scope")
        is_lifespan = isinstance(scope, dict) and scope.get("type") == "lifespan"
        if is_lifespan and getattr(frame.f_locals.get("receive"), "__code__", None) in awaited:
            return True
    return False
