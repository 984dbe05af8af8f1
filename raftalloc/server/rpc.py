"""The RPC table: path, message types, policy and handler of each method.

The table is built from the proto descriptors, so the server cannot start if a method lacks a handler
or a `policy` option (options.proto). Both gRPC and in-process calls use it.
"""

from dataclasses import dataclass, field
from enum import Enum
from inspect import isgeneratorfunction
from typing import TYPE_CHECKING, Any, Final

from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from raftalloc.api import unparsed
from raftalloc.api.v1 import (
    access_pb2,
    admin_pb2,
    allocator_pb2,
    analytics_pb2,
    audit_pb2,
    calls_pb2,
    events_pb2,
    fleet_pb2,
    notices_pb2,
    options_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    simulation_pb2,
    throttle_pb2,
    usage_pb2,
)
from raftalloc.core.access.authority import UNRESTRICTED, Authority
from raftalloc.core.access.scope import CLUSTER_WIDE, Scope
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.errors import InvalidRequest
from raftalloc.server import item_counts

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
    from google.protobuf.message import Message

    from raftalloc.core.state.root import State
    from raftalloc.errors import Overloaded
    from raftalloc.service.steps import Steps, Waker

HOP: Final = "raftalloc-hop"
"""Request metadata: marks a forwarded call, which must not be forwarded again."""
READ: Final = "raftalloc-read"
"""Request metadata: `any` allows a possibly stale read from the receiving replica."""
TARGET: Final = "raftalloc-target"
"""The address of the member that must serve a local method. That member echoes it as a trailer."""
STREAM: Final = "raftalloc-stream"
"""Request metadata: shared by the calls of one AllocateStream, which priority must not reorder."""
REQUEST_ID: Final = "raftalloc-request-id"
"""Request metadata: the id of this request in the logs."""

REPLICA_SERVICE: Final = "raftalloc.replica/"
"""A replica answers health checks for this name followed by its ID."""
BULK_BYTES_MIN: Final = 8 << 10
"""The size of a batch of a few hundred rows."""
DEFAULT_PRINCIPAL: Final = "local"
"""The principal of callers without TLS."""
PRINCIPAL_KEY: Final = "raftalloc-principal"
"""Request metadata: the original caller of a forwarded call. Trusted only from a replica."""
CERTIFICATE_KEY: Final = "raftalloc-certificate"
"""Request metadata: the serial number of that caller's certificate."""
AUTHORIZATION: Final = "authorization"
"""Request metadata: `Bearer <token>`. The token's principal replaces that of the connection."""
ANONYMOUS: Final = "(anonymous)"
"""The principal of a caller without a certificate, until its token has been checked."""

_FILES: Final = (
    allocator_pb2,
    usage_pb2,
    analytics_pb2,
    reservations_pb2,
    fleet_pb2,
    quotas_pb2,
    queue_pb2,
    events_pb2,
    admin_pb2,
    simulation_pb2,
    throttle_pb2,
    pools_pb2,
    access_pb2,
    audit_pb2,
    calls_pb2,
    notices_pb2,
)
SERVICES: Final[Mapping[str, ServiceDescriptor]] = {
    service.full_name: service
    for file in _FILES
    for service in file.DESCRIPTOR.services_by_name.values()
}


class Route(Enum):
    """The replica that serves a call."""

    LEADER = options_pb2.MethodPolicy.ROUTE_LEADER
    READ = options_pb2.MethodPolicy.ROUTE_READ
    LOCAL = options_pb2.MethodPolicy.ROUTE_LOCAL


_UNPARSED: Final = {
    kind.DESCRIPTOR.full_name: kind for kind in (unparsed.ApplyRequest, unparsed.BatchRequest)
}
"""Request types whose servicer decodes the field bytes itself, by message name."""


@dataclass(slots=True)
class Call:
    """Per-call context: the caller, the time left and the trailing metadata to return.

    Attributes:
        certificates: The serial numbers of the connection's certificate and, if the call was
            forwarded, of the original caller's.
        expires_ms: Expiry of the connection's certificate, or 0.
        replica_id: The replica to which that certificate belongs, if any.
        is_forwarded: Whether that replica acts for the caller.
        token_id: The ID of the bearer token, or 0.
        token_expires_ms: Its expiry, or 0.
        is_token_expired: Whether that has passed, which only a method that settles usage allows.
        authority: Checks the caller's commands. Like `scope`, it is set by the `Authorizer`.
        scope: The part of the cluster that the response may reveal.
        delay_seconds: How long a background call may wait for others.
        is_blocked: If set, new work may wait that long too, while this shows that it cannot start.
        refusal: Set for a retry that a limit has refused. Only stored outcomes may answer it.
        new_work_refusal: Set for a batch of which only the renewals, releases and retries may proceed.
        sender: The principal whose turn the call takes under load. It is not yet authenticated.
        started_at: The monotonic time of the call's arrival.
        held_at: When its work ended and its reply began to wait, after which it is neither load nor latency.
        is_timed: Whether this replica can tell the call's latency from a wait.
        idle: Runs that wait, and returns whether the call is still authorized. Set if the caller asks for one.
        request: The parsed request, from which a denial takes the name of its target.
        waker: Resumes the call. It is set once the intake loop has started the call.
    """

    principal: str = DEFAULT_PRINCIPAL
    request_id: str = ""
    metadata: Mapping[str, str | bytes] = field(default_factory=dict, repr=False)
    timeout_seconds: float | None = None
    trailing: dict[str, str | bytes] = field(default_factory=dict)
    certificates: tuple[str, ...] = ()
    expires_ms: int = 0
    replica_id: str = ""
    is_forwarded: bool = False
    is_token: bool = False
    token_id: int = 0
    token_expires_ms: int = 0
    is_token_expired: bool = False
    authority: Authority = UNRESTRICTED
    scope: Scope = CLUSTER_WIDE
    delay_seconds: float = 0
    is_blocked: Callable[[], bool] | None = None
    refusal: Overloaded | None = None
    new_work_refusal: Overloaded | None = None
    sender: str = ""
    started_at: float = 0
    held_at: float | None = None
    request: object = field(default=None, repr=False)
    is_timed: bool = True
    idle: Callable[[Call, Steps[None]], Steps[bool]] | None = None
    waker: Waker = field(init=False, repr=False, compare=False)

    def view(self, state: State) -> TenantView | None:
        """Return the caller's view of a state, or None if it may see everything."""
        if self.scope.is_cluster_wide:
            return None
        return TenantView(state, self.scope, self.principal)


@dataclass(frozen=True, slots=True)
class Rpc:
    """One API method. options.proto documents the fields that come from its policy.

    Attributes:
        supports_history: Whether the request can select a historical state, which any replica can
            serve.
        is_batch: Whether the request holds serialized requests, which its servicer decodes.
        is_frequent: Whether the intake loop runs the method, as it does if the handler is a generator.
        handler: Takes (request, Call). A coroutine function, a generator of `Steps`, or an async
            generator for a stream.
    """

    path: str
    name: str
    request_type: type[Message]
    response_type: type[Message]
    route: Route
    permission: str
    is_scoped: bool
    audit: str
    always_available: bool
    high_concurrency: bool
    long_running: bool
    long_poll: bool
    client_streams: bool
    server_streams: bool
    supports_history: bool
    is_batch: bool
    is_frequent: bool
    handler: Callable[[Any, Call], Any]


def parse_request(rpc: Rpc, data: bytes) -> Message:
    """Deserialize a method's request. Raises InvalidRequest."""
    request = parse_message(rpc.request_type, data)
    if rpc.is_batch:
        item_counts.check_batch(request)
    return request


def parse_message[Parsed: Message](message_type: type[Parsed], data: bytes) -> Parsed:
    """Deserialize a request. Raises InvalidRequest."""
    try:
        item_counts.check_nested(message_type, data)
        return message_type.FromString(data)
    except DecodeError as error:
        expected = message_type.DESCRIPTOR.full_name
        raise InvalidRequest(
            "request", f"is not a valid {expected}", "check the client's proto definitions"
        ) from error


def build_rpc_table(servicers: Mapping[str, object]) -> dict[str, Rpc]:
    """Map each path to its method. `servicers` is keyed by short name, such as `Allocator`."""
    rpcs = {}
    for service in SERVICES.values():
        for method in service.methods:
            rpc = _build_rpc(service, method, servicers[service.name])
            rpcs[rpc.path] = rpc
    return rpcs


def build_historical_rpc_table(servicers: Mapping[str, object]) -> dict[str, Rpc]:
    """Build the table of the methods in `servicers` that support historical reads."""
    rpcs = {}
    for service in SERVICES.values():
        for method in service.methods if service.name in servicers else ():
            if _supports_history(method):
                rpc = _build_rpc(service, method, servicers[service.name])
                rpcs[rpc.path] = rpc
    return rpcs


def _build_rpc(service: ServiceDescriptor, method: MethodDescriptor, servicer: object) -> Rpc:
    policy = _read_policy(method)
    handler = getattr(servicer, method.name)
    return Rpc(
        path=f"/{service.full_name}/{method.name}",
        name=f"{service.name}/{method.name}",
        request_type=_UNPARSED.get(method.input_type.full_name)
        or GetMessageClass(method.input_type),
        response_type=GetMessageClass(method.output_type),
        route=Route(policy.route),
        permission=permission_name(policy.permission),
        is_scoped=policy.scoped,
        audit=options_pb2.MethodPolicy.Audit.Name(policy.audit).removeprefix("AUDIT_").lower(),
        always_available=policy.always_available,
        high_concurrency=policy.high_concurrency,
        long_running=policy.long_running or policy.long_poll,
        long_poll=policy.long_poll,
        client_streams=method.client_streaming,
        server_streams=method.server_streaming,
        supports_history=_supports_history(method),
        is_batch=method.input_type.full_name in _UNPARSED,
        is_frequent=isgeneratorfunction(handler),
        handler=handler,
    )


def _read_policy(method: MethodDescriptor) -> options_pb2.MethodPolicy:
    """Return the method's policy option. Raises ValueError if it is missing or incomplete."""
    policy: options_pb2.MethodPolicy = method.GetOptions().Extensions[options_pb2.policy]
    missing = [name for name in ("route", "permission", "audit") if not getattr(policy, name)]
    if missing:
        raise ValueError(
            f"RPC {method.full_name} does not declare {', '.join(missing)}; "
            "set `option (policy)` in its proto file and run scripts/protos"
        )
    return policy


def permission_name(number: options_pb2.MethodPolicy.Permission.ValueType) -> str:
    """Return the name that roles use for a permission, such as `manage-quotas`."""
    name = options_pb2.MethodPolicy.Permission.Name(number)
    return name.removeprefix("PERMISSION_").lower().replace("_", "-")


def _supports_history(method: MethodDescriptor) -> bool:
    return "at_index" in method.input_type.fields_by_name
