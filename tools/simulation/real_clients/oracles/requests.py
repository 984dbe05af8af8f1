"""Check the life of each request in the committed log against the call that made it.

| Name | Property |
|---|---|
| foreign-write | No process changes a request that it has neither made nor resumed. |
| early-release | A client releases or withdraws nothing that its program still uses or waits for. |
| needless-expiry | A holder or waiter that can renew keeps its grant or its place. |
| slow-renewal | A holder without a fault of its own reaches a new leader within 85% of its lease period. |
| slow-cleanup | Without a fault, a request and its replacements end within two seconds of leaving or cancelling. |
| slow-call | Without a fault, a call returns within two seconds of its grant, its withdrawal or the end of its wait. |
| outcome | A call returns its own request's members, and gives up only with a cause. |
| overstay | Outages aside, an unrenewed grant ends within a lease period, and its replacement within another. |
| chatter | A lease is renewed at most a few times in its period. |
| leak | Nothing is held once all callers have left and their leases have run out. |
"""

import math
from typing import TYPE_CHECKING

from raftalloc.core.model.events import LEASE_EXPIRED
from tools.simulation.real_clients.oracles.base import PROMPT_SECONDS, RECOVERY_SECONDS
from tools.simulation.real_clients.process import ALLOCATE_ONLY

if TYPE_CHECKING:
    from tools.simulation.real_clients.calls import Call
    from tools.simulation.real_clients.ledger import End, Grant, Request, Write
    from tools.simulation.real_clients.oracles.base import Facts

RENEWALS_PER_LEASE_MAX = 20
RENEWAL_SHARE_MAX = 0.85
"""With a token and a 10 s lease, a renewal is due after 3.3 s and can lose 5 s to a hung replica."""
SLACK_SECONDS = 0.5


class RequestOracle:
    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._requests = facts.ledger.requests
        self._report = facts.report

    def check_write(self, write: Write) -> None:
        request = write.request
        if write.sender not in request.owners:
            detail = f"{write.name} of {write.sender.name} changes request {request.id}"
            self._report("foreign-write", detail)
            return
        call = write.grant.call if write.grant else request.call
        if write.grant and write.name == "Renew":
            self._check_renewal_rate(write.grant)
        if call is None or not call.is_open or call.process is not write.sender:
            return
        if write.name == "Release" and write.grant and call.is_in_block:
            has_moved = (
                write.grant.has_had_replacement and call.finished_move_at > write.grant.granted_at
            )
            if not has_moved or any(each.id == write.grant.id for each in call.members):
                self._report("early-release", f"{call} still uses {write.grant.id}")
        waits_until = min(call.called_at + _wait_seconds(call) - SLACK_SECONDS, call.gives_up_at)
        is_waiting = self._facts.now < waits_until
        if write.name == "Cancel" and is_waiting and not call.key:
            self._report("early-release", f"{call} still waits for {request.id}")

    def check_end(self, end: End) -> None:
        grant = end.grant
        call = grant.call if grant else end.request.call
        if end.reason != LEASE_EXPIRED or call is None or not call.is_open:
            return
        if grant and grant.has_had_replacement and call.finished_move_at > grant.granted_at:
            return  # The release of the original has failed.
        if grant and grant.replacement and grant.ends_ms != grant.event.ends_ms:
            return  # Extending a replacement does not lengthen a lease that the original's end cut short.
        if grant and grant.original and _is_superseded(grant, call):
            return  # The request lapsed before its caller saw it, so the caller makes another.
        if grant and self._was_skipped(grant) and all(each.id != grant.id for each in call.members):
            return  # The holder has gone on to a later replacement.
        if grant and call.handle is None and _is_unseen_migration(grant):
            return  # A waiting array learns of a member's migration only when it next renews that member.
        if grant and grant.original and call.process.principal == ALLOCATE_ONLY:
            return  # It may not read the replacement.
        renewed_at = grant.renewed_at if grant else end.request.wait_renewed_at
        if call.is_resumption and renewed_at < call.entered_at:
            is_timely = call.entered_at + 4 <= self._facts.now and call.process.clock_error >= 0
            if not is_timely or self._facts.has_fault(call.process, renewed_at, self._facts.now):
                return
        # An outage is no excuse, because the cluster extends the lease by its length.
        impaired_seconds = call.process.impaired.seconds_within(renewed_at, self._facts.now)
        if impaired_seconds < end.request.lease_seconds / 3:
            subject = f"allocation {grant.id}" if grant else f"request {end.request.id}"
            self._report("needless-expiry", f"{call} did not renew {subject}")

    def check_requests(self) -> None:
        for request in self._requests.values():
            if request.waiting_count:
                self._check_cleanup(request.call, f"request {request.id}")
            for grant in request.grants:
                if not grant.end_reason:
                    self._check_live_grant(grant)
        for call in self._facts.calls.all:
            if call.is_open and call.handle is None and not call.is_resumption:
                self._check_pending(call)
            elif call.is_in_block:
                self._check_renewals(call)

    def check_grant(self, call: Call) -> None:
        grants = [self._facts.ledger.grants[each.id] for each in call.members]
        assert call.handle is not None
        count = call.options.get("count", 1)
        is_whole = call.is_acquire or (call.options.get("gang") and not call.handle.refusal)
        if len(set(grants)) != len(grants) or (is_whole and len(grants) != count):
            self._report("outcome", f"{call} gets {len(grants)} of {count} members")
        for grant in grants:
            is_own = call.process in grant.request.owners
            if grant.request.agent_id != call.agent_id or not is_own:
                self._report("outcome", f"{call} gets {grant.id} of request {grant.request.id}")

    def check_refusal(self, call: Call) -> None:
        """Check a call without a key that was granted nothing."""
        requests = [each for each in self._requests.values() if each.call is call]
        if self._facts.has_fault(call.process, call.called_at, self._facts.now):
            return
        for request in requests:
            if request.waiting_count:
                self._report("outcome", f"{call} is refused while {request.id} still waits")
            is_single = call.options.get("count", 1) == 1
            if is_single and request.end_reasons == {"RELEASED"}:
                self._report("outcome", f"{call} is refused although {request.id} was granted")

    def find_leaks(self) -> list[Request]:
        """Return the live requests, except possible orphans that have no lease to expire."""
        return [
            each
            for each in self._requests.values()
            if each.is_live and (each.lease_seconds or not _may_be_orphan(each))
        ]

    def _check_live_grant(self, grant: Grant) -> None:
        call = grant.call
        is_hidden = call and grant.original and call.process.principal == ALLOCATE_ONLY
        if not (is_hidden or self._was_skipped(grant)):
            self._check_cleanup(call, f"allocation {grant.id}")
        now = self._facts.now
        if grant.lease_seconds and now > (due_at := _latest_expiry(grant)):
            outages = self._facts.outages
            # A leader may make up for a stall only later, and then extends newer leases too.
            since = grant.request.made_at - grant.lease_seconds
            outage_seconds = outages.seconds_within(since, now)
            # A new leader counts each outage from the last entry in the log, and adds time to reconnect.
            outage_seconds += outages.count_within(since, now) * grant.lease_seconds
            if now > due_at + outage_seconds + SLACK_SECONDS:
                self._report(
                    "overstay", f"{grant.id} of {grant.request.agent_id} outlasts its lease"
                )

    def _was_skipped(self, grant: Grant) -> bool:
        """Return whether the holder missed two migrations, and so leaves the allocation between them to expire."""
        if grant.original is None or grant.call is None:
            return False
        call = grant.call
        is_missed = any(
            self._facts.has_fault(call.process, grant.granted_at, each.granted_at)
            for each in grant.request.grants
            if each.original is grant
        )
        is_renewed = any(each > call.entered_at for each in grant.client_renewals)
        return (is_missed and not is_renewed) or self._was_skipped(grant.original)

    def _check_cleanup(self, call: Call | None, subject: str) -> None:
        if call is None or call.keeps_grant or call.ended_at == math.inf:
            return
        if call.is_in_batch and call.handle is None and call.process.is_closed:
            return  # As after `allocate_resources`, closing releases no grant of an unfinished batch.
        facts = self._facts
        # Only a running client makes up for a fault.
        is_final = (call.key and call.handle is None) or call.process.is_closed
        if is_final and facts.has_fault(call.process, call.called_at - RECOVERY_SECONDS, facts.now):
            return
        if facts.is_overdue(call.process, call.ended_at):
            self._report("slow-cleanup", f"{call} has left {subject} behind")

    def _check_pending(self, call: Call) -> None:
        facts = self._facts
        if facts.has_fault(call.process, call.called_at - RECOVERY_SECONDS, facts.now):
            return
        if call.is_in_batch:
            return  # It returns with the others.
        requests = [each for each in self._requests.values() if each.call is call]
        due_at = math.inf if call.key else call.called_at + _wait_seconds(call)
        if requests and not requests[-1].waiting_count:
            due_at = min(due_at, requests[-1].decided_at)
        if facts.now > due_at + PROMPT_SECONDS:
            self._report("slow-call", f"{call} has not returned")

    def _check_renewals(self, block: Call) -> None:
        facts = self._facts
        for member in block.members:
            grant = facts.ledger.grants[member.id]
            if grant.end_reason or not grant.lease_seconds:
                continue
            since = max(
                facts.leader_since, block.entered_at, grant.granted_at, *grant.client_renewals[-1:]
            )
            is_late = facts.now > since + RENEWAL_SHARE_MAX * grant.lease_seconds
            if is_late and not block.process.impaired.overlaps(since - RECOVERY_SECONDS, facts.now):
                self._report("slow-renewal", f"{block} is late to renew {grant.id}")

    def _check_renewal_rate(self, grant: Grant) -> None:
        since = self._facts.now - grant.lease_seconds
        count = sum(each > since for each in grant.client_renewals)
        if count > RENEWALS_PER_LEASE_MAX and not (grant.ends_ms or grant.notice_count):
            self._report("chatter", f"{grant.id} was renewed {count} times in one lease period")


def _wait_seconds(call: Call) -> float:
    wait = call.options.get("wait")
    return math.inf if wait is True else float(wait or 0)


def _latest_expiry(grant: Grant) -> float:
    inherited = _latest_expiry(grant.original) if grant.original else 0
    return max(grant.confirmed_at, inherited) + grant.lease_seconds


def _may_be_orphan(request: Request) -> bool:
    return any(each is None or each.is_dead or each.is_closed for each in request.owners)


def _is_unseen_migration(grant: Grant) -> bool:
    original = grant.original
    if original is None:
        return False
    is_seen = any(each > grant.granted_at for each in original.client_renewals)
    return not is_seen or _is_unseen_migration(original)


def _is_superseded(grant: Grant, call: Call) -> bool:
    has_lapsed = LEASE_EXPIRED in {
        each.end_reason for each in grant.request.grants if each is not grant
    }
    held_ids = {each.id for each in call.members}
    is_unused = held_ids.isdisjoint(each.id for each in grant.request.grants)
    return has_lapsed and is_unused
