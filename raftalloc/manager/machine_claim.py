"""Keep the embedded replicas of different programs from granting the same machine or GPU."""

import asyncio
import os
import threading
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import fleet_pb2
from raftalloc.config.user import host_directory
from raftalloc.core.model.quantities import GPU
from raftalloc.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from google.protobuf.message import Message

    from raftalloc.agent.machine_lock import MachineLock
    from raftalloc.client.rpc.transport import Transport


@dataclass(slots=True)
class _ProcessLock:
    """The machine lock, which the replicas of one process share."""

    lock: MachineLock
    users: set[MachineClaim] = field(default_factory=set)
    offering: MachineClaim | None = None


_LOCKS: Final[dict[tuple[int, Path], _ProcessLock]] = {}
"""By process ID, because a forked child does not hold its parent's lock, and by the lock's directory."""
_GUARD: Final = threading.RLock()


class MachineClaim:
    """One replica's part in the machine lock. Await its methods on the replica's loop."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._key = os.getpid(), host_directory()
        self._shared: _ProcessLock | None = None
        self._offering = asyncio.Lock()
        self._locking = asyncio.Lock()

    async def take_for_gpus(self) -> None:
        """Exclude other programs until `close`, because any registered GPU may be a real one."""
        try:
            await self._take()
        except ConfigError as error:
            raise ConfigError(f"{error}. If the GPUs are invented, pass data_dir") from None

    async def take_for_machine(self, sharing_remedy: str) -> None:
        """Become this machine's only allocator until `close`."""
        from raftalloc.agent.offer import already_offered, check_clusters  # Slow to import.

        async with self._offering:
            had_lock = self._shared is not None
            shared = await self._take()
            if shared.offering is self:
                return
            try:
                with _GUARD:
                    if shared.offering is not None:
                        raise already_offered(shared.lock.read_holder())
                    shared.offering = self
                await check_clusters((), sharing_remedy)
            except BaseException:
                self._stop_offering()
                if not had_lock:
                    self.close()
                raise

    def close(self) -> None:
        with _GUARD:
            self._stop_offering()
            if (shared := self._shared) is None:
                return
            self._shared = None
            shared.users.remove(self)
            if not shared.users:
                del _LOCKS[self._key]
                shared.lock.close()

    def _stop_offering(self) -> None:
        if self._shared is not None and self._shared.offering is self:
            self._shared.offering = None

    async def _take(self) -> _ProcessLock:
        from raftalloc.agent.offer import lock_machine  # Slow to import.

        async with self._locking:
            if shared := self._join():
                return shared
            try:
                lock = await lock_machine()
            except ConfigError:
                if shared := self._join():  # Another thread of this process was faster.
                    return shared
                raise
            with _GUARD:
                lock.set_holder(self._directory)
                self._shared = _LOCKS[self._key] = _ProcessLock(lock, {self})
                return self._shared

    def _join(self) -> _ProcessLock | None:
        with _GUARD:
            self._shared = _LOCKS.get(self._key)
            if self._shared is not None:
                self._shared.users.add(self)
            return self._shared


class ClaimingTransport:
    """A `Transport` that takes the claim before a GPU is registered, so that a failure stores nothing."""

    def __init__(self, inner: Transport, claim: MachineClaim) -> None:
        self._inner = inner
        self._claim = claim
        self.stream = inner.stream
        self.close = inner.close

    async def unary[Response: Message](
        self,
        method: str,
        request: Message,
        response_type: type[Response],
        *,
        timeout: float,
        metadata: Sequence[tuple[str, str]] = (),
    ) -> tuple[Response, Mapping[str, str | bytes]]:
        if isinstance(request, fleet_pb2.RegisterNodeRequest) and _has_gpu(request):
            await self._claim.take_for_gpus()
        return await self._inner.unary(
            method, request, response_type, timeout=timeout, metadata=metadata
        )


def _has_gpu(request: fleet_pb2.RegisterNodeRequest) -> bool:
    return bool(request.devices or request.capacity.get(GPU) or request.merge.discovered.devices)
