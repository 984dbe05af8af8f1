"""Decide whether a call may proceed, from its credentials and the replicated state.

The replica that serves a call authorizes it, so a follower forwards credentials unchecked. Past
reads are authorized against the current state.
"""

from collections import Counter
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from raftalloc.core.access.authority import Authority
from raftalloc.core.model.cluster import access
from raftalloc.errors import Forbidden, Overloaded, Rejected, Unauthenticated, Unavailable
from raftalloc.server import validation
from raftalloc.server.auth import quotas_above, redaction
from raftalloc.server.auth.call_limits import CallLimits
from raftalloc.server.rpc import ANONYMOUS, AUTHORIZATION
from raftalloc.server.status import CertificateExpired
from raftalloc.telemetry.logs import bind_request

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from google.protobuf.message import Message

    from raftalloc.core.state.access import Access
    from raftalloc.runtime.ports import Clock
    from raftalloc.server.auth.policy import AccessPolicy
    from raftalloc.server.rpc import Call, Rpc
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import Engine

SETTLING_MS: Final = 86_400_000
"""How long an expired token can still report the bills of calls that it was granted."""
_DRAW: Final = "/raftalloc.api.v1.Throttle/Draw"
CACHE_MAX: Final = 16_384
_LISTED_IN: Final = {access.TERMINATE: ", or add it to [roles] operator on every replica"}


def invalid_token() -> Unauthenticated:
    return Unauthenticated(
        "the bearer token is unknown, expired or revoked; an administrator can issue a "
        "new one with `raftalloc auth token create`"
    )


class Authorizer:
    """Checks credentials, permissions and per-principal limits. Call it inside the gate."""

    def __init__(
        self,
        *,
        engine: Engine,
        policy: AccessPolicy,
        clock: Clock,
        cluster_clock: ClusterClock,
        is_member: Callable[[str], bool],
    ) -> None:
        self._is_member = is_member
        self._engine = engine
        self._policy = policy
        self._clock = clock
        self._cluster_clock = cluster_clock
        self._version = 0, 0
        self._cache: dict[tuple[str, str, bool], Authority] = {}
        self._streams: Counter[tuple[str, str]] = Counter()
        self._call_limits = CallLimits(clock)

    def identify(self, call: Call) -> str:
        """Return the principal that a call will have if it is authorized. Safe outside the gate."""
        header = call.metadata.get(AUTHORIZATION)
        if header is None:
            return call.principal
        return self._engine.token_principal(_bearer_digest(header)) or call.principal

    def admit(self, rpc: Rpc, request: object, call: Call) -> None:
        """Authorize a new call and count it against the principal's rate limit.

        Sets the call's principal, authority and scope. Raises Unauthenticated, Forbidden or
        Overloaded.
        """
        call.request = request
        self.authorize(rpc, call)
        if call.refusal is not None:
            return
        limits = self._engine.state.access.principal_limits(call.principal)
        if limits.calls_per_second:
            self._call_limits.admit(self._engine.state, rpc, request, call, limits.calls_per_second)

    def authorize(self, rpc: Rpc, call: Call) -> None:
        state = self._engine.state
        tables = state.access
        is_token = self._authenticate(tables, call, SETTLING_MS if rpc.path == _DRAW else 0)
        version = tables.version, state.quotas.version
        if version != self._version or len(self._cache) >= CACHE_MAX:
            self._version = version
            self._cache.clear()
        key = call.principal, rpc.permission, is_token
        authority = self._cache.get(key)
        if authority is None:
            grants = self._policy.grants(tables, call.principal, is_token=is_token)
            authority = self._cache[key] = Authority(call.principal, rpc.permission, grants)
            authority.scope = authority.scope.with_lineage(state)
        if rpc.permission != access.AUTHENTICATED:
            _check_permission(rpc, authority)
        call.authority = authority
        call.is_token = is_token
        if rpc.is_scoped:
            call.scope = authority.scope

    def reauthorize(self, rpc: Rpc, call: Call) -> None:
        """Check an open stream before it sends a message that was built for its earlier scope."""
        scope = call.scope
        self.authorize(rpc, call)
        if call.scope != scope:
            raise Unavailable("your bindings have changed; resume after the last index received")

    @contextmanager
    def open_stream(self, principal: str, kind: str = "watchers") -> Iterator[None]:
        """Count a stream against the principal's limit, which applies to each `kind` separately."""
        limit = self._engine.state.access.principal_limits(principal).watchers
        key = principal, kind
        if 0 < limit <= self._streams[key]:
            raise Overloaded(
                f"principal {principal} has reached its limit of {limit} {kind}; close one, or "
                f"raise the limit with `raftalloc auth limit {principal} --watchers N`"
            )
        self._streams[key] += 1
        try:
            yield
        finally:
            self._streams[key] -= 1
            if not self._streams[key]:
                del self._streams[key]

    def redact(self, call: Call, response: Message) -> None:
        if view := call.view(self._engine.state):
            redaction.redact(view, response)
            if call.authority.only_calls:
                quotas_above.redact(view, response)

    def redact_error(self, call: Call, error: Rejected) -> Rejected:
        view = call.view(self._engine.state)
        return redaction.redact_error(view, error) if view else error

    def check_connection(self, call: Call) -> None:
        """Check the connection's certificate for what the leader cannot see in a forwarded call."""
        self._check_expiry(call)
        if not call.replica_id or self._is_member(call.replica_id):
            return
        problem = f"replica {call.replica_id} is not a member of the cluster"
        if call.is_forwarded:
            raise Unavailable(f"{problem}; try another replica")
        raise Unauthenticated(f"{problem}; use a client's certificate, or add the replica again")

    def _check_expiry(self, call: Call) -> None:
        if not call.expires_ms or call.expires_ms > self._clock.wall_ms():
            return
        if call.is_forwarded:
            raise Unavailable(
                "the forwarding replica's certificate is expired; try another replica"
            )
        raise CertificateExpired(
            "the certificate of this connection has expired; "
            "issue a new one with `raftalloc certs issue --force` and reconnect"
        )

    def _authenticate(self, tables: Access, call: Call, grace_ms: int) -> bool:
        """Check the credentials, and return whether a token identifies the caller."""
        self.check_connection(call)
        if call.is_forwarded and call.certificates[0] in tables.revoked:
            raise Unavailable(
                "the forwarding replica's certificate is revoked; try another replica"
            )
        for serial in call.certificates:
            if serial in tables.revoked:
                raise Unauthenticated(f"certificate {serial} is revoked; ask for a new one")
        header = call.metadata.get(AUTHORIZATION)
        if header is None:
            if call.principal == ANONYMOUS:
                raise Unauthenticated("this port needs a bearer token; set RAFTALLOC_TOKEN")
            return False
        digest = _bearer_digest(header)
        token = tables.tokens.get(digest)
        now_ms = max(self._engine.state.now_ms, self._cluster_clock.expiry_ms())
        if token is None:
            principal, expires_ms = tables.revoked_tokens.get(digest, ("", 0))
            if expires_ms > now_ms:  # The audit trail shows whose leaked key is still in use.
                call.principal, call.token_expires_ms = principal, expires_ms
            # The certificate can be that of a UI or a proxy, and must not be blamed for the token.
            if not call.token_expires_ms:  # An open call still knows whose token was revoked.
                call.principal = ANONYMOUS
            raise invalid_token()
        call.token_id = token.token_id
        call.token_expires_ms = token.expires_ms
        call.is_token_expired = token.expires_ms <= now_ms
        call.principal = token.principal
        if token.expires_ms + grace_ms <= now_ms:
            raise invalid_token()
        bind_request(request_id=call.request_id, principal=call.principal)
        return True


def _bearer_digest(header: str | bytes) -> str:
    """Return "" for another scheme. Looking up a digest reveals nothing about the token through timing."""
    scheme, _, secret = str(header).partition(" ")
    return validation.token_digest(secret.strip()) if scheme.lower() == "bearer" else ""


def _check_permission(rpc: Rpc, authority: Authority) -> None:
    principal = authority.principal
    permission = authority.permission
    if not authority.grants:
        lacks = "a role" if permission == access.ANY_ROLE else f"the permission {permission}"
        where = " for the whole cluster" if permission in access.CLUSTER_PERMISSIONS else ""
        raise Forbidden(
            f"principal {principal} does not have {lacks}{where}, which {rpc.name} needs; an "
            f"administrator can run `raftalloc auth bind {principal} --role ROLE`"
            + _LISTED_IN.get(permission, "")
        )
    if not (rpc.is_scoped or permission == access.ANY_ROLE or authority.scope.is_cluster_wide):
        raise Forbidden(
            f"principal {principal} has the permission {permission} only for "
            f"{authority.grants[0].describe_scope()}, but {rpc.name} affects the whole cluster; "
            "ask an administrator for a cluster-wide binding"
        )
