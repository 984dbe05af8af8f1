"""Blocking wrappers around allocation and reservation handles."""

from collections.abc import Coroutine, Mapping
from datetime import datetime, timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self

from raftalloc.api.gpu_cards import GpuCard
from raftalloc.client.handles.allocation import already_released
from raftalloc.client.handles.tracking import Move
from raftalloc.client.model.requests import Priority
from raftalloc.client.model.reservations import Occurrence
from raftalloc.client.model.results import Refusal
from raftalloc.client.throttle.limiter import SyncRateLimiter
from raftalloc.errors import RaftallocError
from raftalloc.values.quantities import Amount
from raftalloc.values.times import Duration

if TYPE_CHECKING:
    from raftalloc.client.handles.allocation import Allocation
    from raftalloc.client.handles.reservation import Reservation


class BlockingManager(Protocol):
    """The part of `SyncResourceManager` that its handles use."""

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T: ...


class _SyncHandle[Handle: (Allocation, Reservation)]:
    """Reads its attributes from an asynchronous handle."""

    def __init__(self, manager: BlockingManager, handle: Handle) -> None:
        self._manager = manager
        self.asynchronous: Handle = handle

    if not TYPE_CHECKING:  # A type checker would accept any name.

        def __getattr__(self, name: str) -> Any:
            return getattr(self.asynchronous, name)

    def __dir__(self) -> set[str]:
        public: list[str] = [name for name in dir(self.asynchronous) if not name.startswith("_")]
        return {*super().__dir__(), *public}

    def __bool__(self) -> bool:
        return self.asynchronous.success

    def __repr__(self) -> str:
        return repr(self.asynchronous)


class SyncAllocation(_SyncHandle["Allocation"]):
    """A blocking `Allocation` with the same attributes. Leaving a `with` block releases it."""

    success: bool
    reason: str
    refusal: Refusal | None
    waited: float
    lost: RaftallocError | None
    id: int
    request_id: int
    agent_id: str
    agent_type: str
    workflow_id: str
    priority: Priority
    allocated_resources: dict[str, int | float]
    node_id: str
    suppliers: Mapping[str, str]
    devices: tuple[int, ...]
    gpus: tuple[GpuCard, ...]
    cuda_visible_devices: str
    fencing_token: int
    granted_at: datetime | None
    expires_at: datetime | None
    ends_at: datetime | None
    end_imposed: bool
    preempt_at: datetime | None
    preempt_reason: str
    gpu_idle: timedelta | None
    index: int

    if not TYPE_CHECKING:  # A type checker would accept its use as a decorator.

        def __call__(self, _function: object) -> None:
            self.release()
            raise not_a_decorator()

    @property
    def members(self) -> tuple[SyncAllocation, ...]:
        """The individual allocations of the request. See `Allocation.members`."""
        return tuple(SyncAllocation(self._manager, member) for member in self.asynchronous.members)

    def rate_limiter(self, kind: str = "") -> SyncRateLimiter:
        """Get a limiter for the granted rate. See `Allocation.rate_limiter`."""
        return SyncRateLimiter(self.asynchronous.rate_limiter(kind))

    def renew(self, extension: Duration | None = None) -> None:
        """Renew the allocation. See `Allocation.renew`."""
        self._manager.run(self.asynchronous.renew(extension))

    def resize(self, resources: Mapping[str, Amount]) -> None:
        """Change the allocated amounts. See `Allocation.resize`."""
        self._manager.run(self.asynchronous.resize(resources))

    def report_use(
        self,
        used: Mapping[str, Amount],
        *,
        peak: Mapping[str, Amount] | None = None,
        window: Duration | None = None,
    ) -> None:
        """Report the actual use. See `Allocation.report_use`."""
        self._manager.run(self.asynchronous.report_use(used, peak=peak, window=window))

    def wait_moved(self) -> Move:
        """Block until a migration starts. See `Allocation.wait_moved`."""
        return self._manager.run(self.asynchronous.wait_moved())

    def finish_move(self) -> None:
        """Complete a migration. See `Allocation.finish_move`."""
        if not self.asynchronous._is_released:
            self._manager.run(self.asynchronous.finish_move())

    def wait_preempting(self) -> datetime:
        """Block until a preemption notice arrives. See `Allocation.wait_preempting`."""
        return self._manager.run(self.asynchronous.wait_preempting())

    def wait_lost(self) -> RaftallocError:
        """Block until the allocation is lost. See `Allocation.wait_lost`."""
        return self._manager.run(self.asynchronous.wait_lost())

    def release(self) -> None:
        """Release the resources. See `Allocation.release`."""
        if not self.asynchronous._is_released:
            self._manager.run(self.asynchronous.release())

    def __enter__(self) -> Self:
        self.asynchronous._enter_block()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if self.asynchronous._releases_on_exit:
            self._manager.run(self.asynchronous.__aexit__(kind, error, traceback))


class SyncReservation(_SyncHandle["Reservation"]):
    """A blocking `Reservation` with the same attributes."""

    name: str
    success: bool
    reason: str
    refusal: Refusal | None
    id: int
    state: str
    risk_reason: str
    workflow_id: str
    priority: Priority
    resources: dict[str, int | float]
    node_id: str
    suppliers: Mapping[str, str]
    start_time: datetime | None
    end_time: datetime | None
    earliest_start: datetime | None
    expires_at: datetime | None
    node_ids: tuple[str, ...]
    pool: str
    shared_with: tuple[str, ...]
    occurrences: tuple[Occurrence, ...]

    def refresh(self) -> None:
        """Fetch the current state. See `Reservation.refresh`."""
        self._manager.run(self.asynchronous.refresh())

    def cancel(self) -> None:
        """Cancel the reservation. See `Reservation.cancel`."""
        self._manager.run(self.asynchronous.cancel())


def not_a_decorator() -> TypeError:
    """Build the error for `@manager.acquire(...)`."""
    return TypeError(
        "acquire is not a decorator; use @manager.requires(...), with the same arguments"
    )


def to_blocking(allocation: Allocation) -> SyncAllocation:
    return SyncAllocation(_ThreadRunner(allocation), allocation)


class _ThreadRunner:
    """Runs a handle's calls without its manager, which a released handle must not keep connected."""

    def __init__(self, allocation: Allocation) -> None:
        self._allocation = allocation

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        session = self._allocation._session
        assert session.thread is not None, "a blocking manager uses only its background session"
        if session.is_dropped:
            coroutine.close()
            raise already_released(self._allocation)
        return session.thread.block_on(coroutine)
