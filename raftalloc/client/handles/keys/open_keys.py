"""The idempotency keys that one manager's calls of `acquire` are using."""

from __future__ import annotations

import weakref
from collections import OrderedDict
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.client.handles.ownership import Ownership, key_in_use
from raftalloc.errors import OutcomeUnknown, Rejected, Unavailable

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftalloc.api.v1.allocator_pb2 import AllocateRequest
    from raftalloc.client.client import Client
    from raftalloc.client.handles.allocation import Allocation

INTERRUPTED_MAX: Final = 4_096


class OpenKeys:
    """Rejects a duplicate at once, and lets a retry resume an interrupted call without a takeover."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._acquiring: set[str] = set()
        self._interrupted: OrderedDict[tuple[str, str, int], Ownership] = OrderedDict()
        self.handles: weakref.WeakValueDictionary[str, Allocation] = weakref.WeakValueDictionary()

    @contextmanager
    def use(self, request: AllocateRequest) -> Iterator[Ownership]:
        """Reserve the request's key during one call. Raises `Rejected` if it is in use."""
        key = request.idempotency.key
        handle = self.handles.get(key)
        if key in self._acquiring or (handle and any(each.is_held for each in handle._trackers)):
            raise key_in_use("another call of this manager is using this idempotency_key")
        call = key, request.agent_id, request.lease_ttl_ms
        ownership = self._interrupted.pop(call, None) or Ownership(self._client, request)
        request.idempotency.caller_id = ownership.caller_id
        self._acquiring.add(key)
        try:
            yield ownership
        except BaseException as error:
            # A cancelled call rolls back a request that it knows of, so a retry must not resume that.
            if isinstance(error, Unavailable | OutcomeUnknown) or not (
                isinstance(error, Rejected) or ownership.has_outcome
            ):
                self._interrupted[call] = ownership
            if len(self._interrupted) > INTERRUPTED_MAX:
                self._interrupted.popitem(last=False)
            raise
        finally:
            self._acquiring.remove(key)
