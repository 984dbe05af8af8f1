"""Add to a past decision how its request's wait ended, and what it first waited for."""

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1.allocator_pb2 import Decision, ExplainRequest, ExplainResponse
from raftalloc.core.model.scheduling.blockers import hide_foreign_pool, queued_blocker
from raftalloc.core.model.scheduling.wait_causes import describe_wait_cause
from raftalloc.errors import Compacted, Rejected
from raftalloc.service.reads.past_states import LogPosition

if TYPE_CHECKING:
    from raftalloc.server.rpc import Call
    from raftalloc.server.servicers.historical import HistoricalReads
    from raftalloc.service.reads.history import HistoryQueries

_EXPLAIN_PATH: Final = "/raftalloc.api.v1.Allocator/Explain"


async def add_wait(
    decision: Decision, queries: HistoryQueries, historical: HistoricalReads, call: Call
) -> None:
    """Set `decision.wait`, unless none of its request's members waited, or the wait is no longer retained."""
    grant, granted_ms = await queries.find_grant(decision.subject) or (None, 0)
    request_id = grant.request_id if grant else decision.subject
    recorded = await queries.find_wait(request_id)
    if recorded is None or (grant and not (grant.waited_ms or recorded.withdrawn_count)):
        return
    blocker = queued_blocker(recorded.queued)
    if not call.scope.is_cluster_wide:
        blocker = hide_foreign_pool(blocker)
    wait = decision.wait
    wait.request_id = request_id
    wait.queued_ms = recorded.queued_ms
    wait.ended_ms = granted_ms or recorded.withdrawn_ms
    wait.outcome = "GRANTED" if grant else recorded.withdrawn_reason
    if grant:
        wait.withdrawn_count = recorded.withdrawn_count
        wait.withdrawn_reason = recorded.withdrawn_reason
    wait.cause = describe_wait_cause(blocker)
    # That state may be gone, and the entry that queued a request may also have withdrawn it.
    with suppress(Compacted, Rejected):
        request = ExplainRequest(request_id=request_id)
        position = LogPosition(recorded.index)
        when_queued = await historical.read(position, _EXPLAIN_PATH, request, ExplainResponse, call)
        wait.shortages.extend(when_queued.shortages)
