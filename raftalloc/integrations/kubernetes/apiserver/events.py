"""Write Kubernetes events, which `kubectl describe` shows."""

from datetime import UTC, datetime
from hashlib import blake2b
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import EVENTS, FIELD_MANAGER, ApiError
from raftalloc.integrations.kubernetes.runtime.workqueue import WorkQueue
from raftalloc.runtime.system import SystemClock
from raftalloc.telemetry.logs import get_logger
from raftalloc.values.text import escape_invisible

if TYPE_CHECKING:
    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object

REPEAT_MS: Final = 1_800_000
"""The same event is written once in this period. The API server drops events after an hour."""
MESSAGE_MAX: Final = 1_000
BACKLOG_MAX: Final = 20_000
_log = get_logger(__name__)


class Recorder:
    """Writes events in the background, each at most once per `REPEAT_MS` period.

    An event's name has a digest of its object, reason, message and period. `_seen` has the digests of
    this period. After a restart, the controller derives the same name, so the server rejects its duplicate.
    """

    def __init__(self, api: Api) -> None:
        self._api = api
        self._clock = SystemClock()
        self._unsent: dict[str, Object] = {}
        self._seen: set[str] = set()
        self._period = 0
        self.queue = WorkQueue("events", self._send, workers=2)

    async def run(self) -> None:
        await self.queue.run()

    def record(
        self,
        reference: Object,
        reason: str,
        message: str,
        *,
        warning: bool = False,
        topic: str = "",
    ) -> None:
        """Record an event on a namespaced object. Messages with the same `topic` count as one."""
        now_ms = self._clock.wall_ms()
        if now_ms // REPEAT_MS != self._period:
            self._period = now_ms // REPEAT_MS
            self._seen = set()
        identity = repr((reference["uid"], reason, topic or message, self._period))
        digest = blake2b(identity.encode(), digest_size=8).hexdigest()
        if digest in self._seen or len(self._unsent) >= BACKLOG_MAX:
            return
        self._seen.add(digest)
        stamp = datetime.fromtimestamp(now_ms // 1000, UTC).isoformat()
        self._unsent[digest] = {
            "metadata": {"name": f"{reference['name'][:200].rstrip('.-')}.{digest}"},
            "involvedObject": reference,
            "reason": reason,
            "message": escape_invisible(message)[:MESSAGE_MAX],
            "type": "Warning" if warning else "Normal",
            "source": {"component": FIELD_MANAGER},
            "firstTimestamp": stamp,
            "lastTimestamp": stamp,
            "count": 1,
        }
        self.queue.add(digest)

    async def _send(self, digest: str) -> None:
        event = self._unsent[digest]
        try:
            await self._api.create(EVENTS.path(event["involvedObject"]["namespace"]), event)
        except ApiError as error:
            is_permanent = HTTPStatus.BAD_REQUEST <= error.status < HTTPStatus.TOO_MANY_REQUESTS
            if not is_permanent:
                raise
            if error.status != HTTPStatus.CONFLICT:  # A conflict means that it is already written.
                _log.warning("event dropped", reason=event["reason"], error=str(error))
        del self._unsent[digest]
