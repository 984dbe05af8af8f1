"""The idempotency keys that one manager's calls of `acquire` are using."""

import os
import weakref
from collections import OrderedDict
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.keys.rejections import key_in_use
from raftalloc.client.rpc.receipts import Receipt
from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.client.handles.allocation import Allocation

INTERRUPTED_MAX: Final = 4_096


@dataclass(slots=True)
class KeyedCall:
    """One call of `acquire` with a key, and the receipt of its latest request."""

    caller_id: int
    receipt: Receipt = field(default_factory=Receipt)

    def can_resume_after(self, error: BaseException) -> bool:
        """Return whether the failed call has left its request alone, so that a retry may use it."""
        if isinstance(error, Unavailable | OutcomeUnknown):
            return True
        # A cancelled call rolls back a request that it knows to be its own.
        knows_request = self.receipt.response is not None and not self.receipt.is_foreign
        return not (knows_request or isinstance(error, Rejected))


class OpenKeys:
    """Rejects a duplicate at once, and gives the retry of an interrupted call the same caller ID."""

    def __init__(self) -> None:
        self._acquiring: set[str] = set()
        self._interrupted_callers: OrderedDict[str, int] = OrderedDict()
        self.handles: weakref.WeakValueDictionary[str, Allocation] = weakref.WeakValueDictionary()

    @contextmanager
    def use(self, key: str) -> Iterator[KeyedCall]:
        """Reserve a key during one call. Raises `Rejected` if it is in use."""
        handle = self.handles.get(key)
        if key in self._acquiring or (handle and any(each.is_held for each in handle._trackers)):
            raise key_in_use("another call of this manager is using this idempotency_key")
        call = KeyedCall(self._interrupted_callers.pop(key, 0) or _new_caller_id())
        self._acquiring.add(key)
        try:
            yield call
        except BaseException as error:
            if call.can_resume_after(error):
                self._interrupted_callers[key] = call.caller_id
            if len(self._interrupted_callers) > INTERRUPTED_MAX:
                self._interrupted_callers.popitem(last=False)
            raise
        finally:
            self._acquiring.remove(key)


def _new_caller_id() -> int:
    return 1 + int.from_bytes(os.urandom(7))
