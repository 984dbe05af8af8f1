"""A bounded map that threads can share."""

import threading
from collections import OrderedDict
from typing import Final

ENTRIES_MAX: Final = 4_096


class Recent[V]:
    """Keeps the `ENTRIES_MAX` most recently written entries."""

    def __init__(self) -> None:
        # Reentrant, because the garbage collector can close a response at any point.
        self._lock = threading.RLock()
        self._entries: OrderedDict[str, V] = OrderedDict()

    def get(self, key: str) -> V | None:
        return self._entries.get(key)

    def put(self, key: str, value: V) -> None:
        with self._lock:
            self._entries[key] = value
            self._entries.move_to_end(key)
            if len(self._entries) > ENTRIES_MAX:
                self._entries.popitem(last=False)
