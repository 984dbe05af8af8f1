"""The low-level client, which exposes every gRPC service.

async with Client(["127.0.0.1:7001", "127.0.0.1:7002", "127.0.0.1:7003"]) as client:
    request = AllocateRequest(agent_id="a", resources={"cpu": 4000})
    response = await client.allocator.allocate(request)
    nodes = [node async for node in client.fleet.list_all_nodes()]
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from types import TracebackType
from typing import Final, Self
from weakref import WeakValueDictionary

from raftalloc.client.batching.writes import WriteBatcher
from raftalloc.client.rpc.first_contact import FirstContact
from raftalloc.client.rpc.liveness import LivenessProbe
from raftalloc.client.rpc.members import check_endpoint, shared_members
from raftalloc.client.rpc.outages import KnownCluster, Outages
from raftalloc.client.rpc.refresh import MemberRefresher
from raftalloc.client.rpc.refused import RefusedCredentials
from raftalloc.client.rpc.retry import Caller
from raftalloc.client.rpc.routing import Router
from raftalloc.client.rpc.timers import check_timeout, loop_time
from raftalloc.client.rpc.tokens import resolve_token
from raftalloc.client.rpc.traced import traced
from raftalloc.client.rpc.transport import Contact, GrpcTransport, Transport
from raftalloc.client.stubs.allocator import AllocatorService
from raftalloc.client.stubs.audit import AuditService
from raftalloc.client.stubs.generated import (
    AccessService,
    AnalyticsService,
    PoolsService,
    QueueService,
    QuotasService,
)
from raftalloc.client.stubs.notices import NoticesService
from raftalloc.client.stubs.services import (
    AdminService,
    EventsService,
    FleetService,
    ReservationsService,
    SimulationService,
    UsageService,
)
from raftalloc.client.stubs.throttle import ThrottleService
from raftalloc.errors import InvalidRequest, Overloaded
from raftalloc.security.files import TlsFiles

TIMEOUT_S: Final = 10.0
ATTEMPT_TIMEOUT_S: Final = 5.0

IN_PROCESS: Final = "in-process"


class Client:
    """A cluster client with leader discovery, idempotent retries and automatic batching.

    Methods take and return `raftalloc.api.v1` messages, in milliseconds and canonical units (1/1024
    GB for memory and disk, otherwise 1/1000). Use `ResourceManager` for whole units. A client is
    bound to the event loop of its first call and may be shared by any number of tasks.

    Service methods have these keyword arguments in common:

    - `timeout`: seconds for the call, including retries. Defaults to the client's timeout, or 60
      for reads of a past state and simulations.
    - `stale`: let any replica serve a read from its local state, which may lag the leader. This
      works without a quorum, and sets `stale` in the response.

    `allocator.list_all`, `fleet.list_all_nodes` and `events.history_all` follow the pages of a listing,
    as in `async for row in client.events.history_all(HistoryRequest(agent_id="a"))`. History rows come
    newest first. Use `events.history_pages` to learn from when the history is complete.

    Calls raise `InvalidRequest` for a malformed request, `Unauthenticated` or `Forbidden` if access
    is denied, `Unavailable` if they time out without effect, `OutcomeUnknown` if they may have been
    applied, and `ReplicaFailed` for an internal server error.

    Attributes:
        allocator: Allocate, renew, release and inspect resources.
        notices: Wait for grants, preemption notices and ends.
        usage: Utilization and cost reports.
        analytics: Trends, efficiency, bottlenecks, forecasts, costs and prices.
        reservations: Advance reservations.
        pools: Resource pools.
        fleet: Nodes and providers.
        quotas: Quotas and budgets.
        throttle: Rate limits and circuit breakers.
        queue: Pending requests and scheduling settings.
        events: The event log and watches.
        audit: The audit trail.
        access: Roles, bindings and credentials.
        admin: Replica status and cluster membership.
        simulation: What-if evaluation.
    """

    def __init__(
        self,
        endpoints: Sequence[str] = (),
        *,
        transport: Transport | None = None,
        tls: TlsFiles | str | None = None,
        timeout: float = TIMEOUT_S,
        attempt_timeout: float = ATTEMPT_TIMEOUT_S,
        stale: bool = False,
        token: str | None = None,
    ) -> None:
        """Create a client. Connections are opened on first use.

        Args:
            endpoints: The host:port addresses of some or all replicas.
            transport: A transport to a single replica, instead of `endpoints`.
            tls: TLS files, or a directory containing ca.pem, client.pem and client-key.pem. If
                None, the cluster must have TLS disabled.
            timeout: Default seconds per call, including retries.
            attempt_timeout: Seconds to wait for one replica before trying the next.
            stale: Make every read a stale read.
            token: A bearer token, whose principal replaces that of the certificate. Defaults to
                `RAFTALLOC_TOKEN`. Without a certificate, pass `tls=TlsFiles(ca)` and the replicas'
                `token_grpc` addresses.

        Raises:
            InvalidRequest: An address or timeout is invalid, or both or neither of `endpoints` and
                `transport` were given.
        """
        if isinstance(endpoints, str):
            raise InvalidRequest("endpoints", "must be a list, not str", f"use [{endpoints!r:.80}]")
        if bool(endpoints) == (transport is not None):
            raise InvalidRequest(
                "endpoints",
                "specify either a list of addresses or a transport, not both",
                'for example, ["127.0.0.1:7001"]',
            )
        self._first_contact: FirstContact | None = None
        self._grpc_transports: WeakValueDictionary[str, GrpcTransport] = WeakValueDictionary()
        self._refused = RefusedCredentials()
        credentials_id = 0
        if transport is not None:
            if token:
                raise InvalidRequest("token", "cannot be added to a transport", "pass endpoints")
            single_transport = traced(transport)
            router = Router([IN_PROCESS], lambda _: single_transport, loop_time)
        else:
            addresses = [check_endpoint(endpoint) for endpoint in endpoints]
            files = TlsFiles.of_client(tls) if isinstance(tls, str) else tls
            credentials_id = hash((files, resolve_token(token)))
            router, self._first_contact = _build_router(
                addresses,
                files,
                resolve_token(token),
                check_timeout(timeout),
                self._grpc_transports,
                self._refused,
            )
        caller = Caller(router, timeout=timeout, attempt_timeout=attempt_timeout, stale=stale)
        self._router = router
        self._caller = caller
        self._write_batcher = WriteBatcher(caller)
        self._background_batcher = WriteBatcher(caller)
        self._unhurried_batcher = WriteBatcher(caller)
        batchers = (self._write_batcher, self._background_batcher, self._unhurried_batcher)
        # In-process calls are too cheap to benefit from batching.
        self.allocator = AllocatorService(caller, *(() if transport else batchers))
        self.notices = NoticesService(caller)
        self.usage = UsageService(caller)
        self.analytics = AnalyticsService(caller)
        self.reservations = ReservationsService(caller)
        self.fleet = FleetService(caller)
        self.quotas = QuotasService(caller)
        self.pools = PoolsService(caller)
        self.throttle = ThrottleService(caller, credentials_id)
        self.queue = QueueService(caller)
        self.events = EventsService(caller)
        self.audit = AuditService(caller)
        self.access = AccessService(caller)
        self.admin = AdminService(caller)
        self.simulation = SimulationService(caller)

    @property
    def endpoints(self) -> tuple[str, ...]:
        """The configured addresses, or `("in-process",)` with a custom transport."""
        return self._router.endpoints

    @property
    def addresses(self) -> tuple[str, ...]:
        """The endpoints, without those that have left the cluster and with the members learned since."""
        return self._router.addresses

    @property
    def leader(self) -> str:
        """The last known leader address; empty if unknown."""
        return self._router.leader

    @property
    def faults(self) -> int:
        """Total failed attempts (no response, no leader, overload), retried or not."""
        return self._caller.faults

    async def close(self) -> None:
        """Abort calls in flight, free the client's idempotency sessions and close all connections.

        An unreachable cluster delays this by at most a second, and its sessions expire instead.
        """
        self._caller.outages.is_client_closed = True
        try:
            await self._write_batcher.close()
            await self._background_batcher.close()
            await self._unhurried_batcher.close()
            await close_sessions([self], through=self)
        finally:
            await self._router.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()


async def close_sessions(owners: Sequence[Client], *, through: Client) -> None:
    """Free the idle sessions of clients, which may belong to other loops, through one of this loop."""
    session_ids = [
        session_id for owner in owners for session_id in owner._caller.sessions.take_closable()
    ]
    if not through._refused.is_refused:  # The sessions then expire.
        await through._caller.close_sessions(session_ids)


async def disconnect_if_idle(client: Client) -> None:
    """Close the connections that carry no call. The client stays usable."""
    for transport in list(client._grpc_transports.values()):
        await transport.disconnect_if_idle()


def call_timeout(client: Client) -> float:
    """Return the default time limit of a client's calls, in seconds."""
    return client._caller.timeout


def explain_outages(client: Client, find_remedy: Callable[[], str]) -> None:
    """Add a remedy to the error of each call that cannot reach the cluster."""
    client._caller.outages.find_remedy = find_remedy


def observe_calls(client: Client, before_call: Callable[[str], None]) -> None:
    """Pass the method path of each read and write to a function, before the first attempt."""
    client._caller.before_call = before_call


def expect_cluster(client: Client, find_known: Callable[[], KnownCluster | None]) -> None:
    """Let requests wait for a cluster that the user has started or joined, even before it has answered."""
    client._caller.outages.find_known_cluster = find_known


async def check_reachable(client: Client) -> None:
    """Raise an error if the cluster cannot be used. One that is only busy passes."""
    timeout = client._caller.timeout
    if (contact := client._first_contact) is not None:
        started_at = loop_time()
        await contact.connect(timeout)
        if contact.is_congested:
            return
        timeout = max(timeout - (loop_time() - started_at), timeout / 2)
    with suppress(Overloaded):
        await client.access.who_am_i(timeout=timeout)  # It needs no permission.


def _build_router(
    addresses: Sequence[str],
    tls: TlsFiles | None,
    token: str,
    timeout: float,
    transports: WeakValueDictionary[str, GrpcTransport],
    refused: RefusedCredentials,
) -> tuple[Router, FirstContact]:
    members = shared_members(tuple(addresses), tls)
    refresher: MemberRefresher | None = None

    def connect(address: str) -> Transport:
        transport = transports[address] = GrpcTransport(address, tls, token, members, refused)
        if router.outages.has_response and router.outages.has_recent_failure:
            transport.expect_closed_port()
        transport.on_port_reopened = partial(router.record_reopened_port, address)
        if refresher:
            transport.on_members_lost = refresher.start
        return traced(transport, address)

    async def check_health(address: str) -> Contact:
        router.transport(address)
        return await transports[address].check_health()

    def is_connected(address: str) -> bool:
        return transports[address].is_connected()

    if tls is not None and not tls.certificate:
        # Leader hints name the ports that need a certificate, so rely on forwarding instead.
        router = Router(
            addresses,
            connect,
            loop_time,
            follows_hints=False,
            is_connected=is_connected,
            outages=Outages(members, loop_time),
        )
        return router, FirstContact(router, check_health, loop_time)
    probe = LivenessProbe(connect, loop_time, timeout)
    router = Router(addresses, probe.connect, loop_time, is_connected=is_connected, members=members)
    probe.attach(router)
    refresher = MemberRefresher(router, transports)
    return router, FirstContact(router, check_health, loop_time)
