"""Wake the long polls that follow an allocation or a pending request.

A wake-up carries no data. The call reads the state, as it does on arrival, so a client that repeats
it on another leader misses nothing. An entry costs time for its events, not for the open calls,
and the intake loop answers all the calls that it wakes in one batch.
"""

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final

from raftalloc.core.encoding.results import EventColumns
from raftalloc.core.model.events import Ended, Granted, Migrating, Preempting, Spared, Withdrawn
from raftalloc.service.timer_wheel import TimerWheel

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftalloc.core.model.events import EventRecord
    from raftalloc.runtime.ports import Clock
    from raftalloc.service.fsm.engine import AppliedEntry, Engine
    from raftalloc.service.steps import Waker

_ID_FIELDS: Final[dict[type[Any], str]] = {
    **dict.fromkeys((Ended, Migrating, Preempting, Spared), "allocation_id"),
    **dict.fromkeys((Granted, Withdrawn), "request_id"),
}


class Listener:
    """The IDs that one call follows."""

    def __init__(self, index: dict[int, dict[Listener, None]], waker: Waker) -> None:
        self.has_expired = False
        self._index = index
        self._ids: set[int] = set()
        self._waker = waker

    def add(self, subject_id: int) -> None:
        self._ids.add(subject_id)
        self._index.setdefault(subject_id, {})[self] = None

    def discard(self, subject_id: int) -> None:
        if subject_id in self._ids:
            self._ids.remove(subject_id)
            del self._index[subject_id][self]
            if not self._index[subject_id]:
                del self._index[subject_id]

    def clear(self) -> None:
        for subject_id in list(self._ids):
            self.discard(subject_id)

    def wake(self) -> None:
        if not self._waker.done():
            self._waker.set_result(None)

    def expire(self) -> None:
        self.has_expired = True
        self.wake()


class ChangeNotifier:
    """An index from IDs to their listeners. Use it under the gate."""

    def __init__(self, engine: Engine, clock: Clock) -> None:
        self._timeouts = TimerWheel(clock)
        self._index: dict[int, dict[Listener, None]] = {}
        engine.observe("notices", self._on_applied)
        engine.on_snapshot_install(lambda: self._wake(self._index))

    @contextmanager
    def listen(self, ids: Iterable[int], seconds: float, waker: Waker) -> Iterator[Listener]:
        """Resume a call whenever one of `ids` may have changed, and after `seconds`."""
        listener = Listener(self._index, waker)
        slot = self._timeouts.add(seconds, listener.expire)
        try:
            for subject_id in ids:
                listener.add(subject_id)
            yield listener
        finally:
            self._timeouts.discard(slot, listener.expire)
            listener.clear()

    def _on_applied(self, applied: AppliedEntry) -> None:
        if not self._index:
            return
        try:
            self._wake(filter(self._index.__contains__, _changed_ids(applied.events)))
        except Exception:
            self._wake(self._index)  # Any of them may have changed.
            raise

    def _wake(self, ids: Iterable[int]) -> None:
        for subject_id in dict.fromkeys(ids):
            for listener in self._index[subject_id]:
                listener.wake()


def _changed_ids(records: Sequence[EventRecord]) -> list[int]:
    if not isinstance(records, EventColumns):
        return [
            getattr(each.event, name)
            for each in records
            if (name := _ID_FIELDS.get(type(each.event)))
        ]
    ids: list[int] = []
    for columns in records.rows.columns.values():
        if name := _ID_FIELDS.get(columns.layout.record_type):
            ids += columns.column(name).tolist()
    return ids
