"""Name the largest holders in the reply to a request that cannot start.

Finding them scans the allocation table, so a token bucket limits the scans to a small part of the
leader's time. Beyond it, a reply repeats the caller's last result, and is marked as stale.
"""

from collections import OrderedDict
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np

from raftalloc.api.kept_cards import advise_on_kept_cards
from raftalloc.api.labels import PROJECT_LABEL
from raftalloc.api.v1 import types_pb2
from raftalloc.core import work
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.model.cluster.access import VIEW
from raftalloc.core.model.commands import Allocate
from raftalloc.core.model.quantities import GPU
from raftalloc.core.model.rejections import NO_CAPACITY, QUOTA_EXCEEDED, RESERVATION_EXHAUSTED
from raftalloc.core.model.resources.gpu_models import requested_kind
from raftalloc.core.query.card_cordons import name_cordoned_cards
from raftalloc.core.query.explanation.explain import NO_DEVICE, NO_PROVIDER
from raftalloc.core.query.holders import (
    HOLDERS_MAX,
    Shortage,
    all_holders_wait,
    find_shortage,
    fleet_shortage,
    is_ordinary_wait,
    largest_holders,
    scan_cost,
)
from raftalloc.core.query.withheld_cards import name_kept_cards
from raftalloc.core.quota.checks import AGENT, AGENT_ALLOCATIONS, COUNT_RULES
from raftalloc.core.state.allocations.indexes import decode_labels

if TYPE_CHECKING:
    from raftalloc.api.v1.allocator_pb2 import AllocateResponse, ApplyResponse, ExplainResponse
    from raftalloc.core.access.authority import Authority
    from raftalloc.core.access.scope import Scope
    from raftalloc.core.model.commands import CommandEnvelope
    from raftalloc.core.model.events import Queued
    from raftalloc.core.model.records import Outcome
    from raftalloc.core.state.root import State
    from raftalloc.server.convert.batch_request import ParsedBatch
    from raftalloc.server.rpc import Call
    from raftalloc.service.leader.proposer import ProposalResult

CREDIT_PER_MS: Final = 10
"""Microseconds of scanning per millisecond: 1% of the time."""
CREDIT_MAX: Final = 50_000
RECENT_MS: Final = 1_000
"""A younger result is refreshed only from the upper half of the credit, so a flood leaves the rest to others."""
RESULTS_MAX: Final = 1_024
BATCH_ROWS_MAX: Final = 256
"""Rows of one batch that get holders, which bounds the size of its reply."""
_SHORTAGE_CODES: Final = (
    NO_CAPACITY,
    NO_DEVICE,
    NO_PROVIDER,
    QUOTA_EXCEEDED,
    RESERVATION_EXHAUSTED,
)


class _Result(NamedTuple):
    holders: types_pb2.Holders
    log_index: int
    at_ms: int
    extra_agent: str
    """The requester of the scan, if it is listed only for that reason."""

    def for_requester(self, requester: str) -> types_pb2.Holders:
        if self.extra_agent in ("", requester):
            return self.holders
        agents = [each for each in self.holders.agents if each.agent_id != self.extra_agent]
        return types_pb2.Holders(
            kind=self.holders.kind,
            agents=agents,
            stale=self.holders.stale,
            kept_cards=self.holders.kept_cards,
        )


class HolderFinder:
    """Adds holders to replies. No decision depends on its cache."""

    def __init__(self) -> None:
        self._results: OrderedDict[tuple[Shortage, Scope, str], _Result] = OrderedDict()
        self._credit = CREDIT_MAX
        self._credited_ms = 0

    def add_to_reply(
        self,
        state: State,
        reply: AllocateResponse,
        envelope: CommandEnvelope,
        outcome: Outcome,
        call: Call,
    ) -> None:
        if outcome.rejection is None or (reason := _reason(reply)) is None:
            return
        command = envelope.command
        assert isinstance(command, Allocate)
        if shortage := find_shortage(state, command, envelope.origin, outcome.rejection):
            reason.holders.CopyFrom(self.find(state, shortage, command.agent_id, call))
            if reply.HasField("rejected"):  # A queued request may soon wait for something else.
                reason.remedy = advise_on_kept_cards(reason.field, reason.remedy, reason.holders)

    def add_to_batch(
        self,
        state: State,
        reply: ApplyResponse,
        rows: ParsedBatch,
        result: ProposalResult,
        call: Call,
    ) -> None:
        others = work.counted(reply.others, 2)
        blocked = list(islice((each for each in others if _reason(each.allocate)), BATCH_ROWS_MAX))
        if not blocked:
            return
        offsets = {row: offset for offset, row in enumerate(rows.row_numbers)}
        for other in work.counted(blocked, 20):
            offset = offsets[other.row]
            outcome = result.outcomes[offset]
            self.add_to_reply(state, other.allocate, rows.envelopes[offset], outcome, call)

    def find(
        self, state: State, shortage: Shortage, requester: str, call: Call
    ) -> types_pb2.Holders:
        """Return the holders that the caller may view. Do not modify the result."""
        scope = _view_scope(call.authority)
        view = None if scope.is_cluster_wide else TenantView(state, scope, call.principal)
        key = shortage, scope, call.principal if view else ""
        last = self._results.get(key)
        if last is not None and last.log_index == state.index:
            return last.for_requester(requester)
        is_recent = last is not None and state.now_ms - last.at_ms < RECENT_MS
        if self._take_credit(state, reserve=CREDIT_MAX // 2 if is_recent else 0):
            found = scan_holders(state, shortage, requester, view)
            extra_agent = requester if len(found.agents) > HOLDERS_MAX else ""
            result = _Result(found, state.index, state.now_ms, extra_agent)
        elif last is not None:
            found = _still_held(state, last.holders, view)
            result = last._replace(holders=found, log_index=state.index)
        else:
            return types_pb2.Holders(kind=shortage.kind, stale=True)
        self._results[key] = result
        if len(self._results) > RESULTS_MAX:
            self._results.popitem(last=False)
        return result.for_requester(requester)

    def _take_credit(self, state: State, reserve: int) -> bool:
        earned = max(state.now_ms - self._credited_ms, 0) * CREDIT_PER_MS
        self._credit = min(self._credit + earned, CREDIT_MAX)
        self._credited_ms = state.now_ms
        if self._credit <= reserve:
            return False
        self._credit -= scan_cost(state)
        return True


def add_to_explanation(
    state: State,
    explanation: ExplainResponse,
    queued: Queued,
    view: TenantView | None,
    *,
    without_holders: bool = False,
) -> None:
    """Add the holders of the first kind that blocks, and any sign of a deadlock."""
    requester = queued.agent_id
    for blocker in (each for each in explanation.blockers if each.kind or each.rule in COUNT_RULES):
        shortage = Shortage(
            requested_kind(blocker.kind),
            quota=blocker.subject if blocker.code == QUOTA_EXCEEDED else "",
            agent_id=requester if blocker.rule in (AGENT, AGENT_ALLOCATIONS) else "",
            reservation_id=int(blocker.subject) if blocker.code == RESERVATION_EXHAUSTED else 0,
        )
        if shortage.kind and not (without_holders or explanation.HasField("holders")):
            held = shortage if shortage.quota else fleet_shortage(state, queued, shortage.kind)
            explanation.holders.CopyFrom(scan_holders(state, held, requester, view))
        if blocker.code in _SHORTAGE_CODES and all_holders_wait(state, shortage):
            explanation.possible_deadlock = explanation.possible_deadlock or _describe_deadlock(
                shortage
            )
            explanation.deadlock_unlikely = is_ordinary_wait(state, shortage)
            if not explanation.deadlock_unlikely:
                return


def _describe_deadlock(shortage: Shortage) -> str:
    held = f"this {shortage.kind}" if shortage.kind else "one of these allocations"
    remedy = "request both parts at once"
    if shortage.quota:
        remedy += ", or give parents and children separate quotas, each with its own limit"
    return (
        f"possible deadlock: every agent that holds {held} is waiting for more; "
        f"unless these are separate jobs that share an agent ID, {remedy}"
    )


@lru_cache(maxsize=RESULTS_MAX)
def _view_scope(authority: Authority) -> Scope:
    """Return what the caller may view, which can be less than where it may allocate."""
    return authority.scope_of(VIEW)


def _reason(reply: AllocateResponse) -> types_pb2.Rejection | None:
    if reply.HasField("rejected"):
        return reply.rejected
    queued = reply.queued if reply.HasField("queued") else reply.granted.queued
    return queued.why if queued.HasField("why") else None


def scan_holders(
    state: State, shortage: Shortage, requester: str, view: TenantView | None
) -> types_pb2.Holders:
    message = types_pb2.Holders(kind=shortage.kind, kept_cards=_kept_cards(state, shortage, view))
    get = state.allocations.get
    for holder in largest_holders(state, shortage, requester, view):
        labels_id = get(holder.oldest_row, "labels")
        labels = decode_labels(state.strings.text(labels_id)) if labels_id else ()
        message.agents.add(
            agent_id=holder.agent_id,
            amount=holder.amount,
            allocations_count=holder.allocations,
            unbounded=holder.is_unbounded,
            allocation_id=get(holder.oldest_row, "id"),
            granted_ms=get(holder.oldest_row, "granted_ms"),
            project=dict(labels).get(PROJECT_LABEL, ""),
        )
    return message


def _kept_cards(state: State, shortage: Shortage, view: TenantView | None) -> list[str]:
    fleet = state.fleet
    if shortage.kind != GPU or shortage.quota or not (fleet.card_watches or fleet.card_cordons):
        return []
    is_counted = fleet.is_ready
    if shortage.suppliers:
        is_counted = is_counted & np.isin(np.arange(len(is_counted)), shortage.supplier_rows)
    among = is_counted[:, None] & fleet.model_mask(*shortage.cards)
    named = name_kept_cards(state, among, view, HOLDERS_MAX)
    among = is_counted[:, None] & fleet.installed_mask(*shortage.cards)
    named += name_cordoned_cards(state, among, view, HOLDERS_MAX)
    return [each.message for each in named]


def _still_held(
    state: State, earlier: types_pb2.Holders, view: TenantView | None
) -> types_pb2.Holders:
    """Drop the agents whose named allocation has ended, or has moved out of the caller's view."""
    agents = [
        each
        for each in earlier.agents
        if state.allocations.row(each.allocation_id) >= 0
        and (view is None or view.sees_id(each.allocation_id))
    ]
    return types_pb2.Holders(kind=earlier.kind, agents=agents, stale=True)
