"""Count work, so that a long computation can be paused without changing its result.

A loop whose length depends on a request or on the state calls `spend` or iterates over `counted`.
Under a `Runner`, the computation pauses there once the budget is used up, and later continues with
its stack intact. Elsewhere these calls do nothing. Code cannot observe a pause, so costs affect no
decision and may differ between releases.

A cost is a fixed estimate in microseconds of CPU. It only has to be right within a factor of three.
"""

from typing import TYPE_CHECKING, Any, Final

from greenlet import getcurrent, greenlet

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator


DEFAULT_COST: Final = 50
PAUSED: Final = object()
"""Returned by a `Runner` in place of a result that is not ready yet."""


def spend(cost: int = DEFAULT_COST) -> None:
    """Count work, and pause if the budget is used up."""
    worker = getcurrent()
    if type(worker) is _Worker:
        worker.budget -= cost
        if worker.budget < 0:
            _switch_to_caller(PAUSED)


def counted[Item](items: Iterable[Item], cost: int = DEFAULT_COST) -> Iterator[Item]:
    """Iterate over `items`, spending `cost` on each."""
    for item in items:
        spend(cost)
        yield item


class Runner:
    """Runs one pausable function at a time. Use from a single thread."""

    def __init__(self, budget: int) -> None:
        self.budget = budget
        """Work left before the next pause. The owner refills it."""
        self.is_running = False
        """Whether a function is executing right now, as opposed to paused or finished."""
        self._worker: _Worker | None = None

    def start(self, function: Callable[[], object]) -> Any:
        """Call `function` in the caller's context, and return its result or `PAUSED`."""
        # A worker is reused, because creating one costs far more than switching to it.
        if self._worker is None or self._worker.dead:
            self._worker = _Worker(_serve)
            self._worker.switch()
        self._worker.gr_context = getcurrent().gr_context
        return self._switch(function)

    def resume(self) -> Any:
        """Continue the paused function, and return its result or `PAUSED`."""
        return self._switch(None)

    def _switch(self, function: Callable[[], object] | None) -> Any:
        worker = self._worker
        assert worker is not None, "nothing was started"
        worker.parent = getcurrent()
        worker.budget = self.budget
        self.is_running = True
        try:
            results = worker.switch(function)
        finally:
            self.budget = worker.budget
            self.is_running = False
        if results is PAUSED:
            return PAUSED
        worker.gr_context = None
        return results.pop()


class _Worker(greenlet):  # type: ignore[misc]  # greenlet is untyped
    budget = 0


def _serve() -> None:
    """Run functions until one raises, which ends the worker and propagates to the caller.

    The garbage collector cannot see an idle worker's stack, so it keeps no function or result.
    """
    results: list[object] = []
    while True:
        results.append(_switch_to_caller(results)())


def _switch_to_caller(value: object) -> Any:
    caller = getcurrent().parent
    assert caller is not None, "a worker has a parent"
    return caller.switch(value)
