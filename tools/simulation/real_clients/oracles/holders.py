"""Check what a program inside a block believes against the committed log.

| Name | Property |
|---|---|
| overlap | Of two blocks on one unit or under one key, one has a lower token and a grant that has ended. |
| stale-entry | Without a suspend, `acquire` returns with half a lease, and no block starts expired and unwarned. |
| unwarned | A running holder is warned within 0.1 s of an expiry, 3.1 s of a known end, and a lease of any other end. |
| uninformed | A holder without a fault learns of an end, a preemption notice or a migration within two seconds. |
| false-loss | A handle reports a definite loss only of a grant that has ended, and with its real reason. |
| false-warning | A holder without a fault is not warned about a live grant. |
| reaction | `cancel_on_loss`, `on_notice` and the `wait_` methods react when the handle knows, and only then. |
| result | What a call on a handle reports as done is in the log. |
"""

import math
from itertools import combinations, product
from typing import TYPE_CHECKING

from raftalloc.client.handles.known_end import ANSWER_S_MAX
from raftalloc.client.handles.late_grants import RENEWALS_MAX
from raftalloc.core.model.events import LEASE_EXPIRED
from tools.simulation.real_clients.process import ALLOCATE_ONLY

if TYPE_CHECKING:
    from raftalloc.client.handles.allocation import Allocation
    from tools.simulation.real_clients.calls import Call
    from tools.simulation.real_clients.ledger import Grant
    from tools.simulation.real_clients.oracles.base import Facts

UNCONFIRMED = "LEASE_UNCONFIRMED"
WARNING_SECONDS = 0.1
KNOWN_END_SECONDS = 3.1
CLOCK_ERROR_MS = 20
"""How far cluster time may be ahead of the simulation's."""
REACTION_SECONDS = 0.15
CONTACT_SECONDS = 6.0
"""The time that a call may take after a fault: the rest of a lost attempt's timeout, and a backoff."""


class HolderOracle:
    def __init__(self, facts: Facts) -> None:
        self._facts = facts
        self._grants = facts.ledger.grants
        self._report = facts.report
        self._end_learned_at: dict[tuple[int, int], float] = {}
        """By block and grant, when the handle first showed an end that has passed."""

    def check_blocks(self) -> None:
        blocks = self._facts.calls.blocks
        for one, other in combinations(blocks, 2):
            self._check_overlap(one, other)
        for block in blocks:
            for member in block.members:
                grant = self._grants[member.id]
                (self._check_ended if grant.end_reason else self._check_live)(block, member, grant)
            self._check_reactions(block)

    def check_entry(self, block: Call) -> None:
        process = block.process
        now = self._facts.now
        if block.is_resumption or process.suspended.overlaps(block.called_at, now):
            return
        for member in block.members:
            grant = self._grants[member.id]
            has_expired = grant.end_reason == LEASE_EXPIRED
            if block.is_acquire and len(grant.client_renewals) < RENEWALS_MAX:
                is_old = now > grant.renewed_at + grant.lease_seconds / 2 + WARNING_SECONDS
                is_stale = has_expired or (bool(grant.lease_seconds) and is_old)
            else:
                is_stale = has_expired and member.lost is None
            if is_stale:
                self._report("stale-entry", f"{block} starts on the old lease of {member.id}")

    def check_release(self, block: Call) -> None:
        """Check a `release` that has returned. A role that may not read cannot find a replacement."""
        for member in block.members:
            grant: Grant | None = self._grants[member.id]
            while grant is not None:
                if not grant.end_reason:
                    self._report("result", f"{block} has released, but {grant.id} is live")
                grant = None if block.process.principal == ALLOCATE_ONLY else grant.replacement

    def check_finished_move(self, block: Call, replacement_ids: list[int]) -> None:
        for replacement_id in replacement_ids:
            original = self._grants[replacement_id].original
            if original is None or original.original:
                continue  # A holder that has missed two migrations lets the allocation between them expire.
            if original.replacement and not original.end_reason:
                self._report("result", f"{block} has finished its move, but {original.id} is live")

    def check_extension(self, block: Call, ends_ms: dict[int, int]) -> None:
        """Take the end that each member must now have at least."""
        for member in block.members:
            known_ms = round(1000 * member.ends_at.timestamp()) if member.ends_at else 0
            if min(known_ms, self._grants[member.id].ends_ms) < ends_ms.get(member.id, 0):
                self._report("result", f"{block} has extended {member.id} in vain")

    def _check_overlap(self, one: Call, other: Call) -> None:
        shares_key = one.key is not None and one.key == other.key
        for pair in product(one.members, other.members):
            lower, higher = sorted(pair, key=lambda member: member.fencing_token)
            shares_unit = lower.node_id != "" and lower.node_id == higher.node_id
            has_ended = bool(self._grants[lower.id].end_reason)
            is_fenced = has_ended and lower.fencing_token < higher.fencing_token
            if (shares_key or shares_unit) and not is_fenced:
                self._report("overlap", f"{one} and {other} run on {lower.id} and {higher.id}")

    def _check_live(self, block: Call, member: Allocation, grant: Grant) -> None:
        facts = self._facts
        if (lost := member.lost) is not None:
            since = facts.now - grant.lease_seconds - CONTACT_SECONDS
            if getattr(lost, "code", "") != UNCONFIRMED:
                self._report("false-loss", f"{block} reports of the live {grant.id}: {lost}")
            elif not facts.has_fault(block.process, since, facts.now):
                self._report("false-warning", f"{block} reports of the live {grant.id}: {lost}")
        elif self._is_unconfirmed(block, grant):
            self._report("unwarned", f"{block} has not renewed {grant.id} for a lease period")
        elif self._is_notified(block):
            if member.preempt_at is None and self._is_overdue(block, grant.noticed_at):
                self._report("uninformed", f"{block} has missed the notice of {grant.id}")
            if grant.replacement and self._is_overdue(block, grant.replacement.granted_at):
                self._report("uninformed", f"{block} has missed the migration of {grant.id}")

    def _check_ended(self, block: Call, member: Allocation, grant: Grant) -> None:
        subject = f"{block}, after {grant.end_reason} of {grant.id},"
        code = getattr(member.lost, "code", "")
        if member.lost is None and self._must_be_warned(block, member, grant):
            self._report("unwarned", f"{subject} runs on")
        if member.lost is None or code == UNCONFIRMED:
            is_late = self._is_notified(block) and self._is_overdue(block, grant.ended_at)
            if is_late or self._has_renewed_since_end(block, grant):
                self._report("uninformed", f"{subject} has not learned of it")
        elif code != grant.end_reason and block.process.principal != ALLOCATE_ONLY:
            has_migrated = grant.original or grant.replacement
            is_unspecific = code == "ALREADY_ENDED" and self._may_lack_reason(block, grant)
            if not (has_migrated or is_unspecific):
                self._report("false-loss", f"{subject} reports: {member.lost}")

    def _may_lack_reason(self, block: Call, grant: Grant) -> bool:
        """Return whether the lookup may have failed, or a restarted replica may lack the record."""
        facts = self._facts
        is_cut_off = facts.has_fault(block.process, grant.ended_at, facts.now)
        return is_cut_off or facts.outages.overlaps(0, facts.now)

    def _check_reactions(self, block: Call) -> None:
        assert block.handle is not None
        now = self._facts.now
        losses = [each.lost is not None for each in block.members]
        is_cancelled = block.cancels_on_loss and (any if block.options.get("gang") else all)(losses)
        has_loss = is_cancelled or (block.awaits_loss and any(losses))
        block.lost_at = min(block.lost_at, now) if has_loss else math.inf
        if self._was_just_stopped(block):
            return
        if block.lost_at < now - REACTION_SECONDS:
            self._report("reaction", f"{block} is not told of its loss")
        grants = [self._grants[each.id] for each in block.members]
        if block.notices is not None:
            self._check_notices(block, grants)
        for grant in grants if block.moves is not None else ():
            is_new = grant.original and grant.granted_at > block.entered_at
            if is_new and self._is_overdue(block, grant.granted_at) and grant.id not in block.moves:
                self._report("reaction", f"{block} is not told of its move to {grant.id}")

    def _check_notices(self, block: Call, grants: list[Grant]) -> None:
        sent = sum(each.notice_count for each in grants[0].request.grants)
        if (block.notices or 0) > sent:
            self._report("reaction", f"{block} has had {block.notices} of {sent} notices")
        is_due = any(
            not each.end_reason and self._is_overdue(block, each.noticed_at) for each in grants
        )
        if is_due and not block.notices and self._is_notified(block):
            self._report("reaction", f"{block} is not told of its notice")

    def _is_overdue(self, block: Call, since: float) -> bool:
        return self._facts.is_overdue(block.process, max(since, block.entered_at))

    def _is_notified(self, block: Call) -> bool:
        return block.process.principal != ALLOCATE_ONLY

    def _has_renewed_since_end(self, block: Call, grant: Grant) -> bool:
        """Return whether a renewal interval has passed without a fault, since the grant ended."""
        now = self._facts.now
        since = now - grant.lease_seconds / 3 - CONTACT_SECONDS
        is_due = grant.lease_seconds and max(grant.ended_at, block.entered_at) < since
        return bool(is_due) and not self._facts.has_fault(block.process, since, now)

    def _is_unconfirmed(self, block: Call, grant: Grant) -> bool:
        """Return whether the lease could have expired, although an outage or an operator has kept it."""
        now = self._facts.now
        starts = [grant.granted_at, *grant.client_renewals[-1:]]
        starts += grant.original.client_renewals[-1:] if grant.original else []
        starts += [] if block.is_acquire else [block.entered_at]
        if not grant.lease_seconds or now <= max(starts) + grant.lease_seconds + WARNING_SECONDS:
            return False
        is_excused = block.process.suspended.overlaps(block.called_at, now)
        return not (is_excused or self._was_just_stopped(block))

    def _must_be_warned(self, block: Call, member: Allocation, grant: Grant) -> bool:
        now = self._facts.now
        is_excused = block.process.suspended.overlaps(block.called_at, now)
        if is_excused or not grant.lease_seconds or self._was_just_stopped(block):
            return False
        due_at = max(grant.ended_at, block.entered_at) + grant.lease_seconds
        if block.is_resumption and grant.renewed_at < block.entered_at + grant.lease_seconds:
            return now > due_at + WARNING_SECONDS  # It has only estimated the lease's age.
        known_ms = [1000 * each.timestamp() for each in (member.ends_at, member.preempt_at) if each]
        if any(each <= grant.ended_ms + CLOCK_ERROR_MS for each in known_ms):
            # A grant that arrives late may not show how much of its duration has passed.
            delay = max(block.entered_at - grant.request.grants[0].granted_at, 0)
            learned_at = self._end_learned_at.setdefault((id(block), grant.id), now)
            asks_from = max(grant.ended_at + delay, learned_at, self._last_answer_at(block, grant))
            if not block.process.stopped.overlaps(grant.ended_at, now):
                due_at = min(due_at, asks_from + KNOWN_END_SECONDS)
        elif grant.end_reason == LEASE_EXPIRED:
            due_at = grant.ended_at
        return now > due_at + WARNING_SECONDS

    def _last_answer_at(self, block: Call, grant: Grant) -> float:
        """Return when a slow reply may last have told the holder that the grant is live."""
        renewed_at = max(grant.client_renewals, default=-math.inf)
        is_slow = self._facts.has_fault(block.process, renewed_at, renewed_at + ANSWER_S_MAX)
        return renewed_at + ANSWER_S_MAX if is_slow else renewed_at

    def _was_just_stopped(self, block: Call) -> bool:
        now = self._facts.now
        return block.process.stopped.overlaps(now - REACTION_SECONDS, now)
