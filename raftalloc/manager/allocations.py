"""The allocation methods of `ResourceManager`."""

from __future__ import annotations

from collections.abc import Coroutine, Mapping
from dataclasses import fields
from typing import TYPE_CHECKING, Any, Final

from raftalloc.api.v1 import (
    allocator_pb2,
)
from raftalloc.client.handles.allocation import Allocation, discard
from raftalloc.client.handles.session import DEFAULT_LEASE_TTL_S, discard_all, gather_allocations
from raftalloc.client.model.names import check_name
from raftalloc.client.model.requests import (
    ResourceRequest,
)
from raftalloc.core.model.quantities import BASE_KINDS
from raftalloc.errors import InvalidRequest
from raftalloc.manager.base import ManagerBase
from raftalloc.values.keywords import suggest
from raftalloc.values.quantities import Amount

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence


_REQUEST_FIELDS: Final = tuple(field.name for field in fields(ResourceRequest))


class AllocationMixin(ManagerBase):
    """`ResourceManager` documents the units and errors of these methods."""

    def acquire(
        self, resources: Mapping[str, Amount] | ResourceRequest | None = None, **options: Any
    ) -> PendingAllocation:
        """Hold resources under a lease. Use with `async with`, or `await` and release later.

        A background thread renews the lease, even while the caller's loop is blocked. The resources
        are released at the end of the block, by `close`, or when the program exits. If the process
        is killed, the lease expires. Check `lost` and `preempt_at` during long work.

        Example:
            async with manager.acquire(cpu=4, memory="8Gi", agent_id="trainer", wait="10m") as held:
                train(held.node_id)

        Args:
            resources: Amounts by kind, for kinds such as "api_quota.openai" that cannot be
                keywords; or a whole request.
            **options: Amounts by kind, and any field of `ResourceRequest`.

        Keyword Args:
            agent_id: The agent that will hold the resources. Required.
            wait: Duration to wait in the queue. By default, the request does not wait.
            lease_ttl: Defaults to 30 seconds; 0 turns the lease off.

        Returns:
            The granted allocation.

        Raises:
            Rejected: The request was not granted in full. Nothing is held.
        """
        return PendingAllocation(self._acquire(_build_request(resources, options).to_message()))

    async def allocate_resources(self, request: ResourceRequest) -> Allocation:
        """Allocate resources, waiting in the queue for up to `request.wait`.

        The allocation's lease is renewed in the background until release. Cancelling the call while
        it waits withdraws the request and releases any grant that raced with the cancellation.

        Args:
            request: The resources to allocate, with their scheduling and placement options.

        Returns:
            The allocation. A rejection does not raise: the result is falsy, and `reason` and
            `refusal` give the cause.

        Raises:
            OutcomeUnknown: The request may have been granted. Retry it with the same
                `idempotency_key`.
        """
        message = _to_message(request)
        if not message.lease_ttl_ms:
            return await self._session().allocate(message)
        connection = self._connect()
        return await connection.thread.call(connection.background.allocate(message), discard)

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
            return await gather_allocations(map(self.allocate_resources, requests))
        connection = self._connect()
        return await connection.thread.call(
            connection.background.allocate_largest_first(messages), discard_all
        )

    async def allocations_of(self, agent_id: str, *, keep_alive: bool = True) -> list[Allocation]:
        """List an agent's live allocations, for example to resume them after a restart.

        Args:
            agent_id: The agent that holds the allocations.
            keep_alive: Whether to start renewing their leases. Pass False to inspect them only.

        Returns:
            The allocations, ordered by ID.
        """
        agent_id = check_name(agent_id, field="agent_id")
        session = self._connect().background
        return await session.call(session.allocations_of(agent_id, keep_alive=keep_alive))

    async def _acquire(self, message: allocator_pb2.AllocateRequest) -> Allocation:
        connection = self._connect()
        return await connection.thread.call(connection.background.acquire(message), discard)


class PendingAllocation(Coroutine[Any, Any, Allocation]):
    """A coroutine that returns an allocation, and can also be used directly in `async with`."""

    def __init__(self, coroutine: Coroutine[Any, Any, Allocation]) -> None:
        self._coroutine = coroutine

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, None, Allocation]:
        return self._coroutine.__await__()

    async def __aenter__(self) -> Allocation:
        self._allocation = await self._coroutine
        return self._allocation

    async def __aexit__(self, *exception: Any) -> None:
        await self._allocation.__aexit__(*exception)


def _build_request(resources: object, options: Mapping[str, Any]) -> ResourceRequest:
    """Sort the arguments of `acquire` into request fields and amounts."""
    settings: dict[str, Any] = {"lease_ttl": DEFAULT_LEASE_TTL_S}
    if isinstance(resources, ResourceRequest):
        settings = {name: getattr(resources, name) for name in _REQUEST_FIELDS}
        settings["lease_ttl"] = resources.lease_ttl or DEFAULT_LEASE_TTL_S
        resources = settings.pop("resources")
    if not (resources is None or isinstance(resources, Mapping)):
        raise InvalidRequest(
            "resources",
            f"must be a dict, not {type(resources).__name__}",
            'for example, {"cpu": 4}',
        )
    amounts = dict(resources or {})
    for name, value in options.items():
        if name in _REQUEST_FIELDS:
            if value is not None:
                settings[name] = value
        elif name in amounts:
            raise InvalidRequest(name, "is given twice", "pass each resource kind once")
        elif name.partition(".")[0].lower() in BASE_KINDS:
            amounts[name] = value
        else:
            raise InvalidRequest(
                name,
                "is neither a resource kind nor a request option",
                suggest(name, (*BASE_KINDS, *_REQUEST_FIELDS)) + "see help(ResourceRequest)",
            )
    if "agent_id" not in settings:
        raise InvalidRequest("agent_id", "is required", 'for example, agent_id="trainer_1"')
    return ResourceRequest(resources=amounts, **settings)


def _to_message(request: object) -> allocator_pb2.AllocateRequest:
    if not isinstance(request, ResourceRequest):
        raise InvalidRequest(
            "request",
            f"must be a ResourceRequest, not {type(request).__name__}",
            'use ResourceRequest(agent_id="a", resources={"cpu": 1}), or acquire(cpu=1, agent_id="a")',
        )
    return request.to_message()
