"""The allocation methods of `ResourceManager`."""

import inspect
from collections.abc import Callable, Coroutine, Generator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Unpack, overload

from raftalloc.api.v1 import (
    allocator_pb2,
)
from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.reuse import reuse_error
from raftalloc.client.handles.session import discard_all
from raftalloc.client.model.names import check_name
from raftalloc.client.model.requests import (
    ResourceRequest,
)
from raftalloc.errors import InvalidRequest
from raftalloc.manager.acquire_options import (
    AcquireOptions,
    build_message,
    show_keywords,
)
from raftalloc.manager.base import ManagerBase
from raftalloc.manager.decorator import Requirement
from raftalloc.manager.dropped_handles import hand_out
from raftalloc.manager.misuse import AsyncOnly
from raftalloc.manager.placed_request import PlacedRequest
from raftalloc.manager.requires.holds import Owner
from raftalloc.manager.self_waits import SelfWaitGuard
from raftalloc.manager.sync_handles import not_a_decorator
from raftalloc.values.quantities import Amount


class AllocationMixin(ManagerBase):
    """`ResourceManager` documents the units and errors of these methods."""

    @overload
    def acquire(
        self,
        resources: Mapping[str, Amount] | None = None,
        *,
        agent_id: str | None = None,
        on_notice: Callable[[Allocation], object] | None = None,
        **options: Unpack[AcquireOptions],
    ) -> PendingAllocation: ...

    @overload
    def acquire(
        self,
        resources: ResourceRequest,
        *,
        agent_id: str | None = None,
        on_notice: Callable[[Allocation], object] | None = None,
        **options: Unpack[AcquireOptions],
    ) -> PendingAllocation: ...

    @show_keywords
    def acquire(
        self, resources: Mapping[str, Amount] | ResourceRequest | None = None, **options: Any
    ) -> PendingAllocation:
        """Hold resources under a lease. Use with `async with`, or `await` and release later.

        A background thread renews the lease, even while the caller's loop is blocked. The resources
        are released at the end of the block, by `close`, or when the program exits. If the process
        is killed, whether holding or waiting, the lease expires. Dropping an unreleased handle
        logs a warning, and releases nothing.

        Call `acquire` for each block. Entering a handle that is in a block, or is released, raises
        `InvalidRequest`.

        Of the callers that share an `idempotency_key`, one gets the grant. If that caller dies, a
        retry waits for its lease to expire, and then gets a new grant with a higher fencing token.
        That can take up to 30 seconds even with a shorter `wait`.

        Example:
            async with manager.acquire(cpu=4, memory="8Gi", agent_id="trainer"):
                await train()

        Args:
            resources: Amounts by kind, for kinds such as "api_quota.openai" that cannot be
                keywords; or a whole request.
            **options: Amounts by kind, and any field of `ResourceRequest`.

        Keyword Args:
            agent_id: The agent that will hold the resources. Defaults to `python-PROGRAM`, such as
                `python-train` in `train.py`.
            wait: Duration to wait for the grant, even through an outage or overload, or True for no
                limit. By default, the request does not wait.
            lease_ttl: Defaults to 30 seconds; 0 turns the lease off.
            local: True requires this machine's node, found by its `hostname` attribute, and False allows
                any node. By default, a request without a placement of its own is local if this
                machine has a node with the requested kinds.
            node_id: Use this node.
            pool: Use only nodes in this pool.
            provider: Use this provider, or one of a list, for the kinds that it offers.
            cancel_on_loss: By default, a loss cancels the `async with` block, which raises
                `AllocationLost`. Blocking code and async generators cannot be cancelled, and raise
                when the block ends. So do an array that has a member left, and a block that
                `wait_lost` wakes. A loss in a web server's lifespan stops the server with SIGTERM.
                With False, a loss is only logged.
            on_notice: A function or coroutine function that receives the allocation when it gets a
                preemption notice. It runs on the caller's loop, or in a thread for a blocking manager.

        Returns:
            The granted allocation.

        Raises:
            Rejected: The request was not granted in full, or `idempotency_key` belongs to an
                allocation that has ended or that another caller is using (KEY_IN_USE). Nothing is held.
        """
        return PendingAllocation(self._acquire(build_message(resources, options), options))

    def requires(
        self,
        resources: Mapping[str, Amount] | None = None,
        *,
        agent_id: str | None = None,
        **options: Unpack[AcquireOptions],
    ) -> Requirement:
        """Return a decorator that holds resources during each call of a plain or async function.

        Nothing is acquired, and no connection is opened, until the function is called. If it
        returns a context manager, an iterator or a future, the resources are held until that ends.
        The function can read its grant with `current_allocation`.

        Example:
            @manager.requires(cpu=2, agent_id="crawler", wait=True)
            def crawl(url): ...

        Args:
            resources: Amounts by kind, as for `acquire`.
            agent_id: The agent that will hold the resources, with the default of `acquire`.
            **options: The options of `acquire`, except `idempotency_key` and `on_notice`.

        Returns:
            The decorator. A call of the decorated function can raise the errors of `acquire`.
            It raises `Rejected` if it would wait for an unfinished result of the same caller, or if
            a plain function's wait would deadlock the running event loop.
        """
        arguments: dict[str, Any] = {"agent_id": agent_id, **options}
        # This reports a mistake where the function is defined.
        message = build_message(resources, arguments)
        for name in ("idempotency_key", "on_notice"):
            if arguments.get(name):
                raise InvalidRequest(
                    name, "applies to a single allocation", "use `acquire` inside the function"
                )
        return Requirement(
            lambda: self._acquire(
                build_message(resources, arguments), arguments, is_decorated=True
            ),
            lambda: PlacedRequest(
                self._connect(), build_message(resources, arguments), arguments, is_decorated=True
            ).is_available(),
            lambda: self._connect().thread,
            waits=bool(message.wait_ms),
        )

    async def allocate_resources(self, request: ResourceRequest) -> Allocation:
        """Allocate resources, waiting in the queue for up to `request.wait`.

        The allocation's lease is renewed in the background until release. If the call is cancelled
        or fails, the manager withdraws the request and releases any grant in the background.

        Args:
            request: The resources to allocate, with their scheduling and placement options.

        Returns:
            The allocation. A rejection does not raise: the result is falsy, and `reason` and
            `refusal` give the cause. If the lease expired before the reply arrived, `lost` is set.
            Repeating an `idempotency_key` whose grant has ended is rejected with ALREADY_ENDED.

        Raises:
            OutcomeUnknown: The request may have been granted. With an `idempotency_key`, that grant
                is kept, so retry with the same key.
        """
        message = _to_message(request)
        if not message.lease_ttl_ms:
            return await SelfWaitGuard(self._session(), message).allocate()
        connection = self._connect()
        guard = SelfWaitGuard(connection.background, message)
        return await connection.thread.call(guard.allocate(), discard)

    async def allocate_many(
        self, requests: Sequence[ResourceRequest], *, largest_first: bool = False
    ) -> list[Allocation]:
        """Run `allocate_resources` for several requests concurrently, batching their RPCs.

        Each request is granted, queued or rejected independently. If one raises, the others are
        withdrawn or released before the exception propagates.

        Args:
            requests: The requests to submit.
            largest_first: Place the requests by descending priority and then size, which packs
                nodes more tightly. They form one batch of at most 10,000 members.

        Returns:
            One allocation per request, in the same order. Check `success` on each.
        """
        messages = list(map(_to_message, requests))  # Validate every request before sending any.
        if not (largest_first and messages):
            return await self._session().gather(map(self.allocate_resources, requests))
        blocks_loop = Owner.of_request().blocks_loop
        connection = self._connect()
        return await connection.thread.call(
            connection.background.allocate_largest_first(messages, blocks_loop=blocks_loop),
            discard_all,
        )

    async def allocations_of(
        self, agent_id: str, *, keep_alive: bool | None = None
    ) -> list[Allocation]:
        """Resume an agent's live allocations, as after a restart, or with `keep_alive=False` list them.

        A lease is renewed while the program keeps its handle, even if its agent dies. With
        `keep_alive=True` it is renewed until its release, and dropping the handle logs a warning.

        Args:
            agent_id: The agent that holds the allocations.
            keep_alive: A restarted agent should pass True, which renews the leases at once. Pass
                False to inspect them only. By default, renewal begins when a handle's `with` block
                is entered, or else once it is due, but no sooner than two seconds after the call
                (a third of a lease under six seconds). A script that ends before then renews
                nothing, but a lease in its last two seconds can expire.

        Returns:
            The allocations, ordered by ID.
        """
        agent_id = check_name(agent_id, field="agent_id")
        session = self._connect().background

        # The views are made there, so that a caller who is cancelled drops them too.
        async def find() -> list[Allocation]:
            found = await session.allocations_of(agent_id, keep_alive=keep_alive)
            return [
                hand_out(each) if each._starts_renewal or each._on_drop else each for each in found
            ]

        return await session.call(find())

    async def _acquire(
        self,
        message: allocator_pb2.AllocateRequest,
        options: Mapping[str, Any],
        *,
        is_decorated: bool = False,
    ) -> Allocation:
        connection = self._connect()
        request = PlacedRequest(connection, message, options, is_decorated=is_decorated)
        try:
            allocation = await connection.thread.call(request.acquire(), discard)
        finally:
            del self  # An error's traceback must not keep a dropped manager connected.
        if options.get("cancel_on_loss", True):
            allocation._cancel_on_loss()
        if is_decorated:
            return allocation
        allocation._detect_reuse()
        return hand_out(allocation, options.get("on_notice"))


class PendingAllocation(AsyncOnly, Coroutine[Any, Any, Allocation]):
    """A coroutine that returns an allocation, and can also be used directly in `async with`."""

    def __init__(self, coroutine: Coroutine[Any, Any, Allocation]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def _abandon(self) -> None:
        self.close()

    def __await__(self) -> Generator[Any, None, Allocation]:
        if inspect.getcoroutinestate(self._coroutine) != inspect.CORO_CREATED:
            raise reuse_error("the result of one call can be entered or awaited only once")
        return self._coroutine.__await__()

    async def __aenter__(self) -> Allocation:
        self._allocation = await self
        return await self._allocation.__aenter__()

    async def __aexit__(self, *exception: Any) -> None:
        await self._allocation.__aexit__(*exception)

    if not TYPE_CHECKING:  # A type checker reports the mistake by itself.

        def __call__(self, _function: object) -> None:
            self.close()
            raise not_a_decorator()


def _to_message(request: object) -> allocator_pb2.AllocateRequest:
    if not isinstance(request, ResourceRequest):
        raise InvalidRequest(
            "request",
            f"must be a ResourceRequest, not {type(request).__name__}",
            'use ResourceRequest(agent_id="a", resources={"cpu": 1}), or acquire(cpu=1, agent_id="a")',
        )
    return request.to_message()
