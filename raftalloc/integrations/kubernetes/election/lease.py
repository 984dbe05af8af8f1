"""Let one instance act at a time, under a Lease. The timing rules are those of client-go's leaderelection.

Timestamps in the Lease are never compared with a local clock. The holder acts for `RENEW_DEADLINE_SECONDS` from
the start of its last successful renewal. A standby takes over once it has seen no change for the Lease's longer
duration, which leaves time for the holder's last writes to arrive.
"""

import asyncio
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
REQUEST_SECONDS: Final = 5.0
"""One dead connection must not use up the whole renewal deadline."""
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
        self._written: Object | None = None
        """The result of this instance's last write, if that succeeded. It saves a read."""
        self._write_started = 0.0
        self._acts_until = 0.0
        self.problem = "the Lease has not been read yet"

    def may_act(self) -> bool:
        """Return whether this instance may send a request. After a pause, other tasks run before any timer."""
        return monotonic() < self._acts_until

    async def run(self, act: Callable[[], Coroutine[None, None, None]]) -> None:
        """Run `act` anew each time this instance gets the Lease, and cancel it when that is lost."""
        try:
            while True:
                await self._acquire()
                _log.info("lease acquired", **self._labels)
                await self._lead(act)
                _log.warning("lease lost", **self._labels)
        finally:
            await self._release()

    async def _acquire(self) -> None:
        """Stand by until this instance holds the Lease."""
        reported = ""
        while True:
            try:
                if await self._try_to_hold():
                    self.problem = "the controller is starting"
                    return
                self.problem = ""
            except (ApiError, TimeoutError) as error:
                self.problem = self._describe_failure(error)
            status = self.problem or f"waiting for {self._holder}"
            if status != reported:
                reported = status
                log = _log.warning if self.problem else _log.info
                log("standing by", reason=status, **self._labels)
            await asyncio.sleep(POLL_SECONDS)

    def _describe_failure(self, error: ApiError | TimeoutError) -> str:
        problem = f"cannot use the Lease: {str(error) or 'no response'}"
        status = error.status if isinstance(error, ApiError) else 0
        namespace = self._api.namespace
        if status == HTTPStatus.FORBIDDEN:
            return (
                f"{problem}; allow get, create and update on leases.coordination.k8s.io "
                f"in the namespace {namespace}, as the Role in controller-rbac.yaml does"
            )
        if status == HTTPStatus.NOT_FOUND:
            return f"{problem}; create the namespace {namespace}, or name another in the kubeconfig"
        return problem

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
        renew_at = self._write_started + RENEW_SECONDS
        while self.may_act() and self._holder == self._identity:
            await asyncio.sleep(min(renew_at, self._acts_until) - monotonic())
            renew_at = monotonic() + RENEW_SECONDS
            try:
                async with asyncio.timeout(self._acts_until - monotonic()):
                    await self._try_to_hold()
            except (ApiError, TimeoutError) as error:
                _log.warning("lease not renewed", error=self._describe_failure(error))
        self._acts_until = 0.0

    async def _try_to_hold(self) -> bool:
        """Acquire or renew the Lease. Return False if another instance has it, or has just written it."""
        if self._written and await self._claim(self._written):
            return True
        started = monotonic()
        lease = await self._read()
        if lease != self._observed:
            self._observed, self._observed_at = lease, monotonic()
        spec = lease.get("spec", {}) if lease else {}
        if lease:
            self._holder = spec.get("holderIdentity", "")
        expires_at = self._observed_at + spec.get("leaseDurationSeconds", LEASE_SECONDS)
        if self._holder not in ("", self._identity) and started < expires_at:
            return False
        return await self._claim(lease)

    async def _read(self) -> Object | None:
        async with asyncio.timeout(REQUEST_SECONDS):
            return await self._api.get(self._path)

    async def _claim(self, lease: Object | None) -> bool:
        """Write the Lease as its holder. Return False if `lease` is no longer its current state."""
        spec = lease.get("spec", {}) if lease else {}
        now = datetime.fromtimestamp(unix_time(), UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec = spec | {"leaseDurationSeconds": LEASE_SECONDS, "renewTime": now}
        if spec.get("holderIdentity") != self._identity:
            transitions = spec.get("leaseTransitions", -1) + 1
            spec.update(
                holderIdentity=self._identity, acquireTime=now, leaseTransitions=transitions
            )
        self._written = None
        started = monotonic()
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                if lease:
                    self._written = await self._api.replace(self._path, lease | {"spec": spec})
                else:
                    body = {"metadata": {"name": self._name}, "spec": spec}
                    self._written = await self._api.create(LEASES.path(self._api.namespace), body)
        except ApiError as error:
            is_deleted = lease is not None and error.status == HTTPStatus.NOT_FOUND
            if is_deleted or error.status == HTTPStatus.CONFLICT:
                return False
            raise
        self._holder = self._identity
        self._write_started = started
        self._acts_until = started + RENEW_DEADLINE_SECONDS
        return True

    async def _release(self) -> None:
        """Let a standby take over at once. If that fails, the Lease expires."""
        if self._holder != self._identity:
            return
        with suppress(ApiError, TimeoutError):
            lease = await self._read()
            if lease and lease["spec"].get("holderIdentity") == self._identity:
                lease["spec"]["holderIdentity"] = ""
                async with asyncio.timeout(REQUEST_SECONDS):
                    await self._api.replace(self._path, lease)
