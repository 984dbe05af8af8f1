"""Find the response behind an exception from the wrapped client's hooks or transport.

A hook may raise anything, so a hook of ours sees the response first. A transport's response is known
only from the exception that carries it.
"""

from __future__ import annotations

import contextlib
import sys
from concurrent.futures import Future
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

    import httpx2

    from raftalloc.integrations.llm.call import Exchange

_received: Final[ContextVar[tuple[httpx2.Request, list[httpx2.Response]]]] = ContextVar("received")


@contextlib.contextmanager
def report_raised(
    http: ModuleType, client: Any, request: httpx2.Request, exchange: Exchange
) -> Iterator[None]:
    """End the exchange with the response or network error behind any exception from sending a request."""
    hooks = client.event_hooks["response"]
    first_hook = _note_response if isinstance(client, http.Client) else _note_async_response
    if hooks and first_hook not in hooks:
        client.event_hooks["response"] = [first_hook, *hooks]
    responses: list[httpx2.Response] = []
    token = _received.set((request, responses))
    # A program may send this request while it handles the failure of an earlier one.
    earlier = sys.exception()
    try:
        yield
    except BaseException as error:
        cause = responses[0] if responses else _find_cause(http, error, earlier)
        if isinstance(cause, BaseException):
            exchange.end(cause)
        else:
            exchange.on_headers(cause.status_code, cause.headers)
            with contextlib.suppress(http.ResponseNotRead):
                exchange.on_chunk(cause.content)
                exchange.on_chunk(b"")
            exchange.end(error)
        raise
    finally:
        # The garbage collector closes an abandoned coroutine in another context.
        with contextlib.suppress(ValueError):
            _received.reset(token)


def _note_response(response: httpx2.Response) -> None:
    # Only the body tells a rate limit from exhausted credit, and it is lost once a hook raises.
    if _record_if_metered(response) and response.is_error:
        response.read()


async def _note_async_response(response: httpx2.Response) -> None:
    if _record_if_metered(response) and response.is_error:
        await response.aread()


def _record_if_metered(response: httpx2.Response) -> bool:
    """Record a response and return True, unless the program sent its request past the wrapper."""
    received = _received.get(None)
    if received is None:
        return False
    request, responses = received
    if response.request is request:
        responses.append(response)
    return response.request is request


def _find_cause(
    http: ModuleType, error: BaseException, earlier: BaseException | None
) -> httpx2.Response | BaseException:
    """Return the nearest response or network error that an exception carries, or else the exception."""
    pending: list[Any] = [error]
    visited = {id(earlier)}
    while pending:
        value = pending.pop()
        if id(value) in visited:
            continue
        visited.add(id(value))
        if isinstance(value, http.Response):
            response: httpx2.Response = value
            return response
        if isinstance(value, Future) and value.done() and not value.cancelled():
            pending.append(value.exception() or value.result())  # tenacity's last attempt
        elif isinstance(value, BaseException):
            carried = [*value.args, *vars(value).values()]
            has_response = any(isinstance(each, http.Response) for each in carried)
            if _is_unanswered(http, value) and not has_response:
                return value  # Any response in its context answered an earlier attempt.
            members = value.exceptions if isinstance(value, BaseExceptionGroup) else ()
            pending += (value.__context__, value.__cause__, *members, *carried)
    return error


def _is_unanswered(http: ModuleType, error: BaseException) -> bool:
    """Return whether an error is a time-out, a broken connection or a cancellation."""
    network = (TimeoutError, http.TimeoutException, http.NetworkError, http.ProtocolError)
    return isinstance(error, network) or not isinstance(error, Exception)
