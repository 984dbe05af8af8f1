"""The protocol between the intake loop (`server/transport/intake.py`) and the calls that it runs.

Such a call is a generator, so it needs no task. Its code between two yields is a *step*, which runs
inside the gate and must not use `asyncio.timeout` or anything else that needs a task. It can wait in two ways:

    value = yield            after giving its `Waker` to the proposer, a notifier or a limit
    value = yield function   for an async function, which gets a task. This is for rare cases.

A deadline or a cancellation is raised at the yield, as it would be at an await.

A handler in `server/servicers/` looks like this:

    def RenewWait(self, request, call):
        envelope = self._writer.build_envelope(parse_renew_wait(request), request.idempotency, call)
        outcome = yield from self._writer.commit_or_raise(envelope, call)
        return RenewWaitResponse(index=outcome.index)

For a rare wait, such as a read barrier or a read of the event store, yield an async function. The batch goes on
meanwhile. Keep the converters in `server/convert/` separate from functions that read the state.
"""

from collections.abc import Awaitable, Callable, Generator
from typing import Any, Protocol

type Steps[Result] = Generator[Callable[[], Awaitable[Any]] | None, Any, Result]


class Waker(Protocol):
    """The means to resume a waiting call. A call that has a task uses an `asyncio.Future`."""

    def done(self) -> bool:
        """Return whether the call has stopped waiting. If so, it takes no result or exception."""

    def set_result(self, result: Any, /) -> None:
        """Resume the call with a value."""

    def set_exception(self, error: BaseException, /) -> None:
        """Resume the call by raising an exception in it."""
