"""Let one instance act at a time, under a Lease. The timing rules are those of client-go's leaderelection.

Timestamps in the Lease are never compared with a local clock. The holder acts for `RENEW_DEADLINE_SECONDS` from
the start of its last successful renewal. A standby takes over once it has seen no change for the Lease's longer
duration, which leaves time for the holder's last writes to arrive.
"""

from __future__ import annotations

import asyncio
import math
import socket
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from raftalloc.integrations.kubernetes.apiserver.api import ApiError, Resource
from raftalloc.integrations.kubernetes.runtime.workqueue import monotonic, unix_time
from raftalloc.runtime.system import SystemRng
from raftalloc.telemetry.logs import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

    from raftalloc.integrations.kubernetes.apiserver.api import Api, Object

LEASES: Final = Resource("apis/coordination.k8s.io/v1", "leases")
LEASE_SECONDS: Final = 15
RENEW_DEADLINE_SECONDS: Final = 10.0
RENEW_SECONDS: Final = 2.0
POLL_SECONDS: Final = 1.0
_ATTEMPT_SECONDS: Final = 5.0
"""One dead connection must not use up the whole renewal deadline."""
_UNUSABLE: Final = (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND)
_log = get_logger(__name__)


def lease_name(cluster_id: str) -> str:
    """Name the Lease after the raftalloc cluster, whose ID need not be a valid Kubernetes name."""
    return f"raftalloc-controller-{blake2b(cluster_id.encode(), digest_size=4).hexdigest()}"


class Election:
    """Competes for the Lease `name` in the namespace of the credentials.

    Attributes:
        problem: The reason why this instance is not a working standby, or "".
    """

    def __init__(self, api: Api, name: str) -> None:
        self._api = api
        self._name = name
        self._path = LEASES.path(api.namespace, name)
        self._identity = f"{socket.gethostname()}_{SystemRng().token(8).hex()}"
        self._labels = {"lease": f"{api.namespace}/{name}", "identity": self._identity}
        self._observed: Object | None = None
        self._observed_at = 0.0
        self._holder = ""
        """The last known holder, which may still act even if the Lease has been deleted."""
        self._acts_until = 0.0
        self.problem = "the Lease has not been read yet"

    def may_act(self) -> bool:
        """Return whether this instance may send a request. After a pause, other tasks run before any timer."""
        return monotonic() < self._acts_until

    async def run(self, act: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run `act` anew each time this instance gets the Lease, and cancel it when that is lost."""
        try:
            while await self._acquire():
                _log.info("lease acquired", **self._labels)
                await self._lead(act)
                _log.warning("lease lost", **self._labels)
        finally:
            await self._release()
        self._acts_until = math.inf
        await act()

    async def _acquire(self) -> bool:
        """Stand by until this instance holds the Lease. Return False if it cannot use Leases at all."""
        reported = ""
        while True:
            try:
                async with asyncio.timeout(_ATTEMPT_SECONDS):
                    if await self._try_to_hold():
                        self.problem = "the controller is starting"
                        return True
                self.problem = ""
                status = f"waiting for {self._holder}"
            except (ApiError, TimeoutError) as error:
                if isinstance(error, ApiError) and error.status in _UNUSABLE and not self._holder:
                    remedy = f"allow get, create and update on leases in {self._api.namespace}, then restart"
                    _log.warning(
                        "no leader election; run only one instance", error=str(error), remedy=remedy
                    )
                    self.problem = "the controller is starting"
                    return False
                status = self.problem = f"cannot use the Lease: {str(error) or 'no response'}"
            if status != reported:
                reported = status
                _log.info("standing by", reason=status, **self._labels)
            await asyncio.sleep(POLL_SECONDS)

    async def _lead(self, act: Callable[[], Coroutine[None, None, None]]) -> None:
        tasks = asyncio.create_task(act()), asyncio.create_task(self._keep_renewing())
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        for task in done:
            task.result()

    async def _keep_renewing(self) -> None:
        """Return once the deadline has passed, or another instance holds the Lease."""
        while self.may_act() and self._holder == self._identity:
            await asyncio.sleep(min(RENEW_SECONDS, self._acts_until - monotonic()))
            try:
                async with asyncio.timeout(min(_ATTEMPT_SECONDS, self._acts_until - monotonic())):
                    await self._try_to_hold()
            except (ApiError, TimeoutError) as error:
                _log.warning("lease not renewed", error=str(error) or "no response")
        self._acts_until = 0.0

    async def _try_to_hold(self) -> bool:
        """Acquire or renew the Lease. Return False if another instance has it, or has just written it."""
        started = monotonic()
        lease = await self._api.get(self._path)
        if lease != self._observed:
            self._observed, self._observed_at = lease, monotonic()
        spec = lease.get("spec", {}) if lease else {}
        if lease:
            self._holder = spec.get("holderIdentity", "")
        expires_at = self._observed_at + spec.get("leaseDurationSeconds", LEASE_SECONDS)
        if self._holder not in ("", self._identity) and started < expires_at:
            return False
        now = datetime.fromtimestamp(unix_time(), UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = spec | {"leaseDurationSeconds": LEASE_SECONDS, "renewTime": now}
        if spec.get("holderIdentity") != self._identity:
            transitions = spec.get("leaseTransitions", -1) + 1
            spec.update(
                holderIdentity=self._identity, acquireTime=now, leaseTransitions=transitions
            )
        try:
            if lease:
                await self._api.replace(self._path, lease | {"spec": spec})
            else:
                body = {"metadata": {"name": self._name}, "spec": spec}
                await self._api.create(LEASES.path(self._api.namespace), body)
        except ApiError as error:
            if error.status == HTTPStatus.CONFLICT:
                return False
            raise
        self._holder = self._identity
        self._acts_until = started + RENEW_DEADLINE_SECONDS
        return True

    async def _release(self) -> None:
        """Let a standby take over at once. If that fails, the Lease expires."""
        if self._holder != self._identity:
            return
        with suppress(ApiError, TimeoutError):
            async with asyncio.timeout(_ATTEMPT_SECONDS):
                lease = await self._api.get(self._path)
                if lease and lease["spec"].get("holderIdentity") == self._identity:
                    lease["spec"]["holderIdentity"] = ""
                    await self._api.replace(self._path, lease)
