"""Error isolation for observers: metrics, watchers and other code that no decision depends on.

Errors are logged and counted in `raftalloc_observer_errors_total`, and the replica keeps running. A
failed delivery ends the watch streams before the affected entry, so clients resume without a gap.
"""

from collections import Counter
from typing import TYPE_CHECKING

from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable

logger = get_logger(__name__)


def reraise(error: Exception) -> None:
    """Propagate an observer's error. This is the default, so unit tests and the simulator hide none."""
    raise error


class ObserverGuard:
    """Logs and counts the observer errors of one replica."""

    def __init__(
        self,
        *,
        count: Callable[[str], None] = lambda _observer: None,
        escalate: Callable[[Exception], None] = reraise,
    ) -> None:
        """Pass each failed observer's name to `count`, then its error to `escalate`, which may raise."""
        self._count = count
        self._escalate = escalate
        self._occurrences: Counter[tuple[str, type[Exception]]] = Counter()

    def report(self, observer: str, error: Exception) -> None:
        """Count, log and escalate an error."""
        self._count(observer)
        self._occurrences[observer, type(error)] += 1
        occurrences = self._occurrences[observer, type(error)]
        # Log at powers of two: a traceback per entry or RPC would flood the log and stall the event loop.
        if occurrences.bit_count() == 1:
            logger.error(
                "observer failed", observer=observer, occurrences=occurrences, exc_info=error
            )
        self._escalate(error)

    def wrap[**P](self, observer: str, callback: Callable[P, None]) -> Callable[P, None]:
        """Return a callback that passes its errors to `report`."""

        def guarded(*args: P.args, **kwargs: P.kwargs) -> None:
            try:
                callback(*args, **kwargs)
            except Exception as error:  # noqa: BLE001 - an observer must not stop the replica
                self.report(observer, error)

        return guarded
