"""Put the calls that cause no command of their own in the audit trail."""

from collections.abc import Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

from google.protobuf import text_format

from raftalloc.audit.catalog import DENIAL_CODES
from raftalloc.audit.values import redact
from raftalloc.core.encoding.results import filter_by_field
from raftalloc.core.model.cluster import audit
from raftalloc.core.model.cluster.audit import RecordCall
from raftalloc.core.model.events import Refused
from raftalloc.errors import RaftallocError, Unauthenticated
from raftalloc.server.rpc import ANONYMOUS
from raftalloc.values.text import escape_invisible

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from google.protobuf.message import Message

    from raftalloc.runtime.ports import Consensus, RaftMember
    from raftalloc.server.rpc import Call, Rpc
    from raftalloc.service.fsm.clock import ClusterClock
    from raftalloc.service.fsm.engine import AppliedEntry
    from raftalloc.service.leader.call_log import CallLog
    from raftalloc.telemetry.metrics import Metrics

    Handler = Callable[[Message, Call], Awaitable[Message]]

RECORDED_CLASSES: Final = (audit.CLUSTER, audit.DISCLOSURE)
"""The audit classes of the RPCs that `CallAuditor.serve` records."""
_TEXT_MAX: Final = 256
_TARGETS_MAX: Final = 10
_NAME_FIELDS: Final = ("name", "principal", "quota", "agent_type", "node_id")
"""The request fields that can name the object of a call, best first."""
_OBJECT_FIELDS: Final = ("nodes", "deleted", "limit", "binding", "patch")
"""The request fields that hold such objects."""
_RECORDED_AS: Final = {
    "Quotas/EditQuota": "Quotas/ApplyQuotas",
    "Throttle/EditLimit": "Throttle/SetLimit",
    "Analytics/EditPrices": "Analytics/SetPrices",
}
"""A denied edit is recorded as the write that it stands for, so that one search finds both."""


class CallAuditor:
    """Records one replica's denials, disclosures and changes to the replicas."""

    def __init__(
        self,
        *,
        replica_id: str,
        log: CallLog,
        consensus: Consensus,
        clock: ClusterClock,
        metrics: Metrics,
    ) -> None:
        self._replica_id = replica_id
        self._log = log
        self._consensus = consensus
        self._clock = clock
        self._metrics = metrics

    def record_denial(self, rpc: Rpc, call: Call, error: Exception) -> None:
        """Record a call that failed with Forbidden or Unauthenticated."""
        is_unknown = isinstance(error, Unauthenticated)
        self._metrics.record_denials("unauthenticated" if is_unknown else "forbidden")
        # An unknown caller may not add records to the history of a name.
        names = () if is_unknown else islice(_find_targets(call.request), _TARGETS_MAX)
        target, *others = [_clean(redact(name[:_TEXT_MAX])) for name in names] or [""]
        detail = _clean(str(error))
        if others:
            detail += _clean(f"; its other targets include {', '.join(others)}")
        action = _RECORDED_AS.get(rpc.name, rpc.name)
        command = self._command(audit.DENIAL, action, audit.DENIED, detail=detail, target=target)
        # Without a certificate or a valid token, `call.principal` is only the default.
        is_anonymous = is_unknown and not (call.certificates or call.token_expires_ms)
        self._log.add(ANONYMOUS if is_anonymous else _clean(call.principal), command)

    def count_ownership_denials(self, entry: AppliedEntry) -> None:
        """Count the state machine's denials, which are in the log already, on their proposer."""
        if entry.proposer == self._replica_id and (
            denied := filter_by_field(entry.events, Refused, "code", DENIAL_CODES)
        ):
            self._metrics.record_denials("ownership", len(denied))

    def record_promotions(self, before: Sequence[RaftMember], after: Sequence[RaftMember]) -> None:
        """Record the learners that this leader has made voters, which no call asked for."""
        learner_ids = {member.replica_id for member in before if not member.is_voter}
        for member in after:
            if member.is_voter and member.replica_id in learner_ids:
                command = self._command(
                    audit.CLUSTER,
                    "",
                    audit.OK,
                    target=member.replica_id,
                    membership=_roles(after, self._replica_id),
                    previous_membership=_roles(before, self._replica_id),
                )
                self._log.add(audit.SYSTEM_PRINCIPAL, command)

    async def serve(self, rpc: Rpc, handler: Handler, request: Message, call: Call) -> Message:
        """Run and record a call of one of the `RECORDED_CLASSES`."""
        if rpc.audit == audit.CLUSTER:
            return await self._change_cluster(rpc, handler, request, call)
        response = await handler(request, call)
        # A backup must work without a quorum, so the record follows the call.
        detail = _clean(text_format.MessageToString(request, as_one_line=True))
        self._log.add(
            call.principal, self._command(audit.DISCLOSURE, rpc.name, audit.OK, detail=detail)
        )
        return response

    async def _change_cluster(
        self, rpc: Rpc, handler: Handler, request: Message, call: Call
    ) -> Message:
        """Record the call before it acts, since this replica may not be able to afterwards."""
        target = _clean(getattr(request, "replica_id", "") or getattr(request, "to_replica_id", ""))
        detail = _clean(text_format.MessageToString(request, as_one_line=True))
        before = _roles(self._consensus.members, self._replica_id)

        def describe(outcome: str, detail: str, **roles: tuple[tuple[str, str], ...]) -> RecordCall:
            return self._command(
                audit.CLUSTER, rpc.name, outcome, detail=detail, target=target, **roles
            )

        await self._log.add_now(call.principal, describe(audit.STARTED, detail, membership=before))
        try:
            response = await handler(request, call)
        except RaftallocError as error:
            self._log.add(call.principal, describe(audit.FAILED, _clean(str(error))))
            raise
        leader_id = getattr(response, "leader_id", self._consensus.leader_id)
        after = _roles(self._consensus.members, leader_id)
        done = describe(audit.OK, detail, membership=after, previous_membership=before)
        self._log.add(call.principal, done)
        return response

    def _command(self, category: str, method: str, outcome: str, **fields: Any) -> RecordCall:
        now_ms = self._clock.now_ms()
        return RecordCall(category, method, outcome, self._replica_id, now_ms, **fields)


def _find_targets(request: object) -> Iterator[str]:
    """Yield the names of the quotas, limits or other objects that a request refers to."""
    for field in _NAME_FIELDS:
        name = getattr(request, field, None)
        if name and isinstance(name, str):
            yield name
            return
    for field in _OBJECT_FIELDS:
        if found := getattr(request, field, None):
            for item in found[:_TARGETS_MAX] if isinstance(found, Sequence) else [found]:
                yield from _find_targets(item)


def _roles(members: Sequence[RaftMember], leader_id: str) -> tuple[tuple[str, str], ...]:
    roles = {member.replica_id: "voter" if member.is_voter else "learner" for member in members}
    return tuple((name, "leader" if name == leader_id else role) for name, role in roles.items())


def _clean(text: str) -> str:
    return escape_invisible(text[:_TEXT_MAX])[:_TEXT_MAX]
