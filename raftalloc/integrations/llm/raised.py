"""Find the response behind an exception from the wrapped client's hooks or transport.

A hook may raise anything, so hooks of ours see whether the request was sent, and see the response first.
A transport's response is known only from the exception that carries it.
"""

import contextlib
import sys
from concurrent.futures import Future
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator
    from types import ModuleType

    import httpx2

    from raftalloc.integrations.llm.call import Exchange


@dataclass(slots=True)
class Attempt:
    """The progress of a request, as our hooks have seen it."""

    request: httpx2.Request
    is_sent: bool
    response: httpx2.Response | None = None

    @property
    def is_in_transport(self) -> bool:
        """Whether the request hooks have run, and the response hooks have not begun."""
        return self.is_sent and self.response is None


_attempt: Final[ContextVar[Attempt]] = ContextVar("attempt")


@contextlib.contextmanager
def report_raised(
    http: ModuleType, client: Any, request: httpx2.Request, exchange: Exchange
) -> Iterator[Attempt]:
    """End the exchange with the response or network error behind any exception from sending a request."""
    _add_hooks(client.event_hooks, is_sync=isinstance(client, http.Client))
    attempt = Attempt(request, is_sent=not (client.event_hooks["request"] or client.is_closed))
    token = _attempt.set(attempt)
    # A program may send this request while it handles the failure of an earlier one.
    earlier = sys.exception()
    try:
        yield attempt
    except BaseException as error:
        if attempt.is_sent:
            cause = attempt.response or _find_cause(http, error, earlier)
        else:
            cause = http.LocalProtocolError("the request was stopped before it was sent")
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
            _attempt.reset(token)


def find_response(http: ModuleType, error: BaseException) -> httpx2.Response | None:
    """Return the response that an exception carries, if its body has been read."""
    cause = _find_cause(http, error, None)
    if isinstance(cause, BaseException):
        return None
    try:
        cause.content  # noqa: B018
    except http.ResponseNotRead:
        return None
    return cause


def _add_hooks(hooks: dict[str, list[Any]], *, is_sync: bool) -> None:
    """Run last among any request hooks, and first among any response hooks."""
    last = _note_request if is_sync else _note_async_request
    if hooks["request"] and hooks["request"][-1] is not last:
        hooks["request"] = [*(each for each in hooks["request"] if each is not last), last]
    first = _note_response if is_sync else _note_async_response
    if hooks["response"] and first not in hooks["response"]:
        hooks["response"] = [first, *hooks["response"]]


def _note_request(request: httpx2.Request) -> None:
    if attempt := _find_attempt(request):
        attempt.is_sent = True


async def _note_async_request(request: httpx2.Request) -> None:
    _note_request(request)


def _note_response(response: httpx2.Response) -> None:
    # Only the body tells a rate limit from exhausted credit, and it is lost once a hook raises.
    if _record_if_metered(response) and response.is_error:
        response.read()


async def _note_async_response(response: httpx2.Response) -> None:
    if _record_if_metered(response) and response.is_error:
        await response.aread()


def _record_if_metered(response: httpx2.Response) -> bool:
    """Record a response and return True, unless the program sent its request past the wrapper."""
    attempt = _find_attempt(response.request)
    if attempt:
        attempt.response = response
    return attempt is not None


def _find_attempt(request: httpx2.Request) -> Attempt | None:
    attempt = _attempt.get(None)
    return attempt if attempt and attempt.request is request else None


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
