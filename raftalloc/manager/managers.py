"""`ResourceManager`, the asyncio API for agents and operators, and its blocking wrapper.

The two share a module because each can create the other.

Example:
    async with ResourceManager() as manager:  # Your cluster, or else an embedded replica.
        await manager.start_resource_tracking()  # Register this machine as a node.
        async with manager.acquire(cpu=1, memory="2Gi", agent_id="analyzer_01"):
            ...
"""

import asyncio
import functools
import inspect
import os
import weakref
from collections.abc import Callable, Coroutine, Mapping, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Self, Unpack, overload

from raftalloc.client.client import TIMEOUT_S, Client, check_reachable
from raftalloc.client.handles.allocation import discard
from raftalloc.client.handles.reservation import discard_reservation
from raftalloc.client.handles.session import discard_all
from raftalloc.client.model.requests import Priority, ResourceRequest
from raftalloc.client.throttle.limiter import SyncRateLimiter
from raftalloc.errors import InvalidRequest
from raftalloc.manager.access import AccessMixin
from raftalloc.manager.acquire_options import AcquireOptions, show_keywords
from raftalloc.manager.allocations import AllocationMixin
from raftalloc.manager.analytics import AnalyticsMixin
from raftalloc.manager.audit import AuditMixin
from raftalloc.manager.copies import restore_copy
from raftalloc.manager.decorator import Requirement
from raftalloc.manager.diagnostics import DiagnosticsMixin
from raftalloc.manager.fleet import FleetMixin
from raftalloc.manager.pools import PoolMixin
from raftalloc.manager.quotas import QuotaMixin
from raftalloc.manager.rate_limits import RateLimitMixin
from raftalloc.manager.requires.holds import blocking_request
from raftalloc.manager.scheduling import SchedulingMixin
from raftalloc.manager.setup import SetupMixin
from raftalloc.manager.sync_handles import SyncAllocation, SyncReservation, to_blocking
from raftalloc.security.files import TlsFiles
from raftalloc.values.quantities import Amount
from raftalloc.values.times import Duration

if TYPE_CHECKING:
    from raftalloc.client.handles.allocation import Allocation
    from raftalloc.client.handles.reservation import Reservation
    from raftalloc.client.rpc.loop_thread import LoopThread


class ResourceManager(
    AllocationMixin,
    FleetMixin,
    PoolMixin,
    SchedulingMixin,
    QuotaMixin,
    RateLimitMixin,
    AuditMixin,
    AnalyticsMixin,
    DiagnosticsMixin,
    AccessMixin,
    SetupMixin,
):
    """Allocate resources and manage nodes, pools, quotas, rate limits and reservations.

    Most programs need only five methods:

    - `acquire` holds resources during an `async with` block.
    - `requires` is a decorator that holds them during each call.
    - `rate_limiter` keeps API calls within rate limits and budgets.
    - `register_node` adds a machine, or a provider such as a database.
    - `set_quota` limits what a team's agents may hold and spend.

    The manager connects on first use. Use `async with`, or call `close` when done. Any number of
    tasks may share it. RPCs without a method here are available through `client`. A manager of a
    cluster can be pickled for a worker process, where its copy opens a connection of its own.

    All methods use the same units:

    - Amounts are cores for `cpu`, GB for `memory` and `disk`, devices for `gpu` and Mbps for
      `network`. The canonical unit, in which protobuf messages count, is 1/1024 for memory and
      disk, otherwise 1/1000. Limits and sizes such as "1.5Mi" round up to it, and other demands down.
    - One GB is 1024 MiB.
    - A duration is a number of seconds, a `timedelta`, or a string such as "30m" or "24h".
    - A timestamp is a `datetime` or an ISO 8601 string, with a time zone in either case.

    In addition to the errors it lists, a method that contacts the cluster can raise:

    - `InvalidRequest` if an argument is invalid or the manager is closed.
    - `Unavailable` if the call did not take effect and is safe to retry.
    - `OutcomeUnknown` if a write may or may not have taken effect.
    - `Unauthenticated` or `Forbidden` if the client certificate does not permit the call.
    """

    _sync: weakref.ref[SyncResourceManager] | None = None

    @property
    def sync(self) -> SyncResourceManager:
        """A blocking wrapper that runs this manager on a background event loop.

        Raises:
            InvalidRequest: Another event loop has already initialized the manager.
        """
        wrapper = self._sync() if self._sync else None
        if wrapper is None:
            if self._sync is None and self._connection is not None:
                raise InvalidRequest(
                    "sync",
                    "the manager is already bound to an event loop",
                    "create a separate SyncResourceManager",
                )
            wrapper = SyncResourceManager(self)
            self._sync = weakref.ref(wrapper)
        return wrapper


def _blocking[**P, T](
    method: Callable[Concatenate[ResourceManager, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate[SyncResourceManager, P], T]:
    """Wrap a `ResourceManager` coroutine method, keeping its signature and docstring."""

    @functools.wraps(method)
    def call(self: SyncResourceManager, /, *args: P.args, **kwargs: P.kwargs) -> T:
        # Look the method up by name, because a subclass may override it.
        coroutine: Coroutine[Any, Any, T] = getattr(self.asynchronous, method.__name__)(
            *args, **kwargs
        )
        return self.run(coroutine)

    return call


def _blocking_reservation[**P](
    method: Callable[Concatenate[ResourceManager, P], Coroutine[Any, Any, Reservation]],
    *,
    books: bool = False,
) -> Callable[Concatenate[SyncResourceManager, P], SyncReservation]:
    """Wrap a method like `_blocking`, converting its result to a `SyncReservation`."""

    @functools.wraps(method)
    def call(self: SyncResourceManager, /, *args: P.args, **kwargs: P.kwargs) -> SyncReservation:
        rollbacks = self.asynchronous._connect().background.rollbacks
        undo = functools.partial(discard_reservation, rollbacks) if books else None
        coroutine = getattr(self.asynchronous, method.__name__)(*args, **kwargs)
        return SyncReservation(self, self._run(coroutine, undo))

    return call


class SyncResourceManager:
    """A `ResourceManager` for code without an event loop.

    Most programs need only five methods:

    - `acquire` holds resources during a `with` block.
    - `requires` is a decorator that holds them during each call.
    - `rate_limiter` keeps API calls within rate limits and budgets.
    - `register_node` adds a machine, or a provider such as a database.
    - `set_quota` limits what a team's agents may hold and spend.

    Methods block, with the same arguments, units and errors as their asynchronous versions. It
    connects on first use. Use `with`, or call `close` when done. Threads may share an instance.

    A background thread runs the event loop, so lease renewals and heartbeats continue while the
    caller is busy. Ctrl-C during a call cancels it and withdraws its pending request.

    Attributes:
        asynchronous: The wrapped manager.
    """

    def __init__(
        self,
        manager: ResourceManager | None = None,
        *,
        config_path: str | os.PathLike[str] | None = None,
        endpoints: Sequence[str] | None = None,
        data_dir: str | os.PathLike[str] | None = None,
        tls: TlsFiles | str | os.PathLike[str] | None = None,
        timeout: Duration = TIMEOUT_S,
        token: str | None = None,
    ) -> None:
        """Wrap an existing manager, or create one from the `ResourceManager` arguments.

        Args:
            manager: An uninitialized manager. If set, the other arguments are ignored.
            config_path: A TOML or YAML file. The manager connects to the replicas that it lists, or
                to the running cluster that was started from it. Otherwise, or with `data_dir`, it
                runs an embedded replica with the file's settings.
            endpoints: Replica addresses, as "host:port".
            data_dir: Data directory of the embedded replica.
            tls: Client certificate files, or the directory containing them.
            timeout: Deadline for each RPC in seconds, including retries.
            token: A bearer token for a cluster. Defaults to `RAFTALLOC_TOKEN`.

        Raises:
            InvalidRequest: `endpoints` is combined with `config_path` or `data_dir`.
        """
        if manager and not isinstance(manager, ResourceManager):
            raise InvalidRequest(
                "manager", "is not a ResourceManager", "pass a path as config_path="
            )
        self.asynchronous = manager or ResourceManager(
            config_path,
            endpoints=endpoints,
            data_dir=data_dir,
            tls=tls,
            timeout=timeout,
            token=token,
        )
        self.asynchronous._is_blocking = True

    start_resource_tracking = _blocking(ResourceManager.start_resource_tracking)
    stop_resource_tracking = _blocking(ResourceManager.stop_resource_tracking)
    set_quota = _blocking(ResourceManager.set_quota)
    update_quota = _blocking(ResourceManager.update_quota)
    delete_quota = _blocking(ResourceManager.delete_quota)
    set_quota_rule = _blocking(ResourceManager.set_quota_rule)
    remove_quota_rule = _blocking(ResourceManager.remove_quota_rule)
    delegate_budget = _blocking(ResourceManager.delegate_budget)
    adjust_spending = _blocking(ResourceManager.adjust_spending)
    return_budget = _blocking(ResourceManager.return_budget)
    get_quota_usage = _blocking(ResourceManager.get_quota_usage)
    get_quota_tree = _blocking(ResourceManager.get_quota_tree)
    set_rate_limit = _blocking(ResourceManager.set_rate_limit)
    get_rate_limit = _blocking(ResourceManager.get_rate_limit)
    list_rate_limits = _blocking(ResourceManager.list_rate_limits)
    delete_rate_limit = _blocking(ResourceManager.delete_rate_limit)
    resume_provider = _blocking(ResourceManager.resume_provider)
    bind_role = _blocking(ResourceManager.bind_role)
    unbind_role = _blocking(ResourceManager.unbind_role)
    issue_token = _blocking(ResourceManager.issue_token)
    revoke_token = _blocking(ResourceManager.revoke_token)
    revoke_certificate = _blocking(ResourceManager.revoke_certificate)
    who_am_i = _blocking(ResourceManager.who_am_i)
    can_i = _blocking(ResourceManager.can_i)
    audit_log = _blocking(ResourceManager.audit_log)
    export_audit = _blocking(ResourceManager.export_audit)
    confirm_time = _blocking(ResourceManager.confirm_time)
    resume_scheduling = _blocking(ResourceManager.resume_scheduling)
    set_queue = _blocking(ResourceManager.set_queue)
    get_queue = _blocking(ResourceManager.get_queue)
    list_queue = _blocking(ResourceManager.list_queue)
    prioritize = _blocking(ResourceManager.prioritize)
    get_utilization_metrics = _blocking(ResourceManager.get_utilization_metrics)
    usage_report = _blocking(ResourceManager.usage_report)
    analyze_trends = _blocking(ResourceManager.analyze_trends)
    analyze_efficiency = _blocking(ResourceManager.analyze_efficiency)
    analyze_bottlenecks = _blocking(ResourceManager.analyze_bottlenecks)
    replay_bottleneck = _blocking(ResourceManager.replay_bottleneck)
    analyze_forecast = _blocking(ResourceManager.analyze_forecast)
    analyze_cost = _blocking(ResourceManager.analyze_cost)
    set_prices = _blocking(ResourceManager.set_prices)
    update_prices = _blocking(ResourceManager.update_prices)
    get_prices = _blocking(ResourceManager.get_prices)
    explain = _blocking(ResourceManager.explain)
    what_if = _blocking(ResourceManager.what_if)
    drain = _blocking(ResourceManager.drain)
    migrate = _blocking(ResourceManager.migrate)
    terminate = _blocking(ResourceManager.terminate)
    rebalance = _blocking(ResourceManager.rebalance)
    get_timeline = _blocking(ResourceManager.get_timeline)
    get_allocation_history = _blocking(ResourceManager.get_allocation_history)
    register_node = _blocking(ResourceManager.register_node)
    list_nodes = _blocking(ResourceManager.list_nodes)
    cordon = _blocking(ResourceManager.cordon)
    uncordon = _blocking(ResourceManager.uncordon)
    create_pool = _blocking(ResourceManager.create_pool)
    update_pool = _blocking(ResourceManager.update_pool)
    get_pool = _blocking(ResourceManager.get_pool)
    get_pool_members = _blocking(ResourceManager.get_pool_members)
    list_pools = _blocking(ResourceManager.list_pools)
    delete_pool = _blocking(ResourceManager.delete_pool)
    move_nodes = _blocking(ResourceManager.move_nodes)
    export_config = _blocking(ResourceManager.export_config)
    apply_config = _blocking(ResourceManager.apply_config)
    trigger_reservations = _blocking(ResourceManager.trigger_reservations)
    get_reservation = _blocking_reservation(ResourceManager.get_reservation)
    update_reservation = _blocking_reservation(ResourceManager.update_reservation)
    reserve_resources = _blocking_reservation(ResourceManager.reserve_resources, books=True)

    def initialize(self) -> None:
        """Connect now rather than on first use. See `ResourceManager.initialize`."""
        manager = self.asynchronous
        manager._is_closed = False
        if manager._connection is not None:
            manager._connect()  # Reconnects or raises in a forked child.
            return
        try:
            self.run(check_reachable(self.client))
        except BaseException:
            self.close()
            manager._is_closed = False
            raise

    @overload
    def acquire(
        self,
        resources: Mapping[str, Amount] | None = None,
        *,
        agent_id: str | None = None,
        on_notice: Callable[[SyncAllocation], object] | None = None,
        **options: Unpack[AcquireOptions],
    ) -> SyncAllocation: ...

    @overload
    def acquire(
        self,
        resources: ResourceRequest,
        *,
        agent_id: str | None = None,
        on_notice: Callable[[SyncAllocation], object] | None = None,
        **options: Unpack[AcquireOptions],
    ) -> SyncAllocation: ...

    @show_keywords
    def acquire(
        self, resources: Mapping[str, Amount] | ResourceRequest | None = None, **options: Any
    ) -> SyncAllocation:
        """Hold resources under a lease. Use in `with`, or call `release` later.

        A background thread renews the lease, so it expires if the process dies.
        `ResourceManager.acquire` and `ResourceRequest` describe the other keywords.

        Example:
            with manager.acquire(cpu=4, memory="8Gi", wait="10m"):
                train()

        Args:
            resources: Amounts by kind, for kinds such as "api_quota.openai" that
                cannot be keywords; or a whole request.
            **options: Amounts by kind, such as `cpu=4` (cores), `memory=8` (GB),
                `gpu=1` or `db_connections=1`, and the keywords below.

        Keyword Args:
            wait: Duration to wait for the grant, or True for no limit. By
                default, the request does not wait.
            local: True requires this machine's node, and False allows any node.
                By default, a registered machine uses its own.
            cancel_on_loss: By default, the block raises `AllocationLost` at its
                end if the allocation was lost. With False, a loss is only logged.
            agent_id: The holder. Defaults to `python-train` in `train.py`.
            agent_type: Quota to charge. By default, derived from `agent_id`.
            workflow_id: Workflow to attribute the usage to.
            priority: "low", "medium" (the default), "high" or "critical".
            duration: Maximum lifetime of the allocation.
            gpu_models: Acceptable GPU models, such as `["A100"]`.
            constraints: Required node attributes, such as `{"zone": "eu"}`.
            on_notice: A function that receives the allocation, in another
                thread, when it gets a preemption notice.

        Returns:
            The granted allocation.

        Raises:
            Rejected: The request was not granted in full. Nothing is held.
        """
        if callable(on_notice := options.get("on_notice")):
            if inspect.iscoroutinefunction(on_notice):
                problem = "is async, but the manager blocks"
                raise InvalidRequest("on_notice", problem, "use a plain def")
            # On the manager's loop, it would hold up lease renewals.
            options["on_notice"] = lambda allocation: asyncio.to_thread(
                on_notice, to_blocking(allocation)
            )
        pending = self.asynchronous.acquire(resources, **options)
        thread = self._thread_for(pending)
        del self  # An error's traceback must not keep a dropped manager connected.
        return _allocate(thread, pending)

    def requires(
        self,
        resources: Mapping[str, Amount] | None = None,
        *,
        agent_id: str | None = None,
        **options: Unpack[AcquireOptions],
    ) -> Requirement:
        """Return a decorator that acquires for each call. See `ResourceManager.requires`.

        It takes the arguments of `acquire`, except `idempotency_key` and `on_notice`.
        """
        return self.asynchronous.requires(resources, agent_id=agent_id, **options)

    def allocate_resources(self, request: ResourceRequest) -> SyncAllocation:
        """Allocate resources. See `ResourceManager.allocate_resources`."""
        pending = self.asynchronous.allocate_resources(request)
        return _allocate(self._thread_for(pending), pending)

    def allocate_many(
        self, requests: Sequence[ResourceRequest], *, largest_first: bool = False
    ) -> list[SyncAllocation]:
        """Submit several requests concurrently. See `ResourceManager.allocate_many`."""
        with blocking_request():
            allocations = self._run(
                self.asynchronous.allocate_many(requests, largest_first=largest_first), discard_all
            )
        return [to_blocking(allocation) for allocation in allocations]

    def allocations_of(
        self, agent_id: str, *, keep_alive: bool | None = None
    ) -> list[SyncAllocation]:
        """Resume or list an agent's live allocations. See `ResourceManager.allocations_of`."""
        allocations = self.run(self.asynchronous.allocations_of(agent_id, keep_alive=keep_alive))
        return [to_blocking(allocation) for allocation in allocations]

    def rate_limiter(
        self,
        name: str,
        *,
        agent_id: str = "",
        agent_type: str = "",
        priority: Priority = Priority.MEDIUM,
        workflow_id: str = "",
    ) -> SyncRateLimiter:
        """Get the limiter for calls to a provider. See `ResourceManager.rate_limiter`."""
        return SyncRateLimiter(
            self.asynchronous.rate_limiter(
                name,
                agent_id=agent_id,
                agent_type=agent_type,
                priority=priority,
                workflow_id=workflow_id,
            )
        )

    @property
    def client(self) -> Client:
        """The asynchronous RPC client, as in `manager.run(manager.client.fleet.drain(...))`."""
        return self.asynchronous.client

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the manager's event loop and wait for it.

        Args:
            coroutine: The coroutine to run, typically a call on `client`.

        Returns:
            The coroutine's result. Its exceptions propagate to the caller.

        Raises:
            RuntimeError: The caller is on the manager's own loop and would deadlock.
        """
        return self._run(coroutine)

    def close(self) -> None:
        """Close the manager and stop its thread. See `ResourceManager.close`."""
        self.asynchronous._close_blocking()

    def __reduce__(self) -> tuple[Any, ...]:
        return restore_copy, (SyncResourceManager, self.asynchronous._export_settings())

    @property
    def _is_closed(self) -> bool:
        return self.asynchronous._is_closed

    def __enter__(self) -> Self:
        self.initialize()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def _run[T](
        self,
        coroutine: Coroutine[Any, Any, T],
        undo: Callable[[T], Coroutine[Any, Any, None]] | None = None,
    ) -> T:
        return self._thread_for(coroutine).block_on(coroutine, undo)

    def _thread_for(self, coroutine: Coroutine[Any, Any, object]) -> LoopThread:
        """Return the manager's thread, or close the coroutine if connecting fails."""
        try:
            return self.asynchronous._connect().thread
        except BaseException:
            coroutine.close()
            raise


def _allocate(thread: LoopThread, pending: Coroutine[Any, Any, Allocation]) -> SyncAllocation:
    with blocking_request():
        return to_blocking(thread.block_on(pending, discard))
