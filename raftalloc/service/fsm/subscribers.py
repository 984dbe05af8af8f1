"""Select the callbacks that an applied entry concerns."""

from functools import lru_cache
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.core.model.events import Event
    from raftalloc.service.fsm.engine import AppliedEntry

    Subscriber = Callable[[AppliedEntry], None]
    EventTypes = frozenset[type[Event]]

_SELECTIONS_MAX: Final = 64


class Subscribers:
    """Callbacks in the order of subscription, each with the event types that it wants."""

    def __init__(self) -> None:
        self._subscriptions: list[tuple[Subscriber, EventTypes]] = []
        self.select = lru_cache(_SELECTIONS_MAX)(self._select)
        """Return the callbacks for an entry's event types. Most entries have one of a few sets."""

    def add(self, callback: Subscriber, wanted: EventTypes) -> Callable[[], None]:
        """Subscribe to some event types, or with none to every entry. Return a function that undoes it."""
        self._subscriptions.append((callback, wanted))
        self.select.cache_clear()

        def remove() -> None:
            self._subscriptions.remove((callback, wanted))
            self.select.cache_clear()

        return remove

    def _select(self, present: EventTypes) -> list[Subscriber]:
        return [
            callback for callback, wanted in self._subscriptions if not wanted or wanted & present
        ]
