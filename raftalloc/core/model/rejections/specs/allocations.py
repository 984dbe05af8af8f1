"""Rejections for commands on allocations and pending requests."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    AGENT_BUSY,
    ALREADY_ENDED,
    HOLDER,
    KIND_NOT_HELD,
    LEASE_EXPIRED,
    NO_LEASE,
    NOT_MIGRATABLE,
    NOT_RESIZABLE,
    NOT_WAITING,
    PRINCIPAL,
    STALE_TOKEN,
    UNKNOWN_ALLOCATION,
    WRONG_OWNER,
)
from raftalloc.core.model.rejections.spec import (
    COMPACTED,
    COMPACTED_LIVE,
    RejectionSpec,
    Variant,
)

SPECS: Final = (
    RejectionSpec(
        code=UNKNOWN_ALLOCATION,
        category="NOT_FOUND",
        meaning="No allocation or request has this ID, or its history has been deleted.",
        message="allocation or request {subject} not found",
        remedy="check the ID",
        variants=(
            Variant(
                COMPACTED,
                "allocation or request {subject} not found; history before {kept_from_ms} has been deleted",
                "if the cluster has an archive, `raftalloc audit log --name ID` lists its records; "
                "to keep more history, raise `storage.retention_gb`, and remove any `storage.retention_days`",
            ),
            Variant(
                COMPACTED_LIVE,
                (
                    "allocation {subject} is live, but its grant at index {granted_index} cannot be "
                    "explained: history before {kept_from_ms} has been deleted"
                ),
                "`raftalloc allocation get` and `raftalloc events history` still show it, "
                "and with an archive so does `raftalloc audit log --name ID`",
            ),
        ),
    ),
    RejectionSpec(
        code=ALREADY_ENDED,
        category="FAILED_PRECONDITION",
        meaning="The allocation is no longer active.",
        message="allocation {subject} has already ended",
        remedy="submit a new request; `raftalloc events history` shows why the allocation ended",
    ),
    RejectionSpec(
        code=LEASE_EXPIRED,
        category="FAILED_PRECONDITION",
        meaning="The allocation ended because its lease was not renewed in time.",
        message="the lease of allocation {subject} expired",
        remedy="submit a new request and renew its lease before it expires",
    ),
    RejectionSpec(
        code=STALE_TOKEN,
        category="ABORTED",
        meaning="The fencing token is not the allocation's current token.",
        message="fencing token {given} is not the current token of allocation {subject}",
        remedy="use the token from the latest grant",
    ),
    RejectionSpec(
        code=WRONG_OWNER,
        category="PERMISSION_DENIED",
        meaning="The caller does not own the allocation, request, reservation or delegation.",
        message="{subject} belongs to another principal or agent",
        remedy="use the agent ID and principal that created it",
        variants=(
            Variant(
                HOLDER,
                "holder or permit {subject} belongs to another principal",
                "use a unique, random ID",
            ),
            Variant(
                PRINCIPAL,
                "ID {id} belongs to principal {subject}",
                (
                    "only that principal can use or change it; an operator can end an allocation or "
                    "reservation with `raftalloc allocation terminate ID --reason TEXT`, and a pending "
                    "request by adding `--pending-only`"
                ),
            ),
        ),
    ),
    RejectionSpec(
        code=NOT_WAITING,
        category="FAILED_PRECONDITION",
        meaning="The request cannot be cancelled or changed because it is not pending.",
        message="request {subject} is not in the queue",
        remedy="to stop work that has started, release its allocations",
    ),
    RejectionSpec(
        code=AGENT_BUSY,
        category="FAILED_PRECONDITION",
        meaning="The request is exclusive, and its agent has an allocation or another such request.",
        message="agent {subject} already has an allocation or a pending exclusive request",
        remedy="use that one, or release or cancel it first",
    ),
    RejectionSpec(
        code=NO_LEASE,
        category="FAILED_PRECONDITION",
        meaning="The allocation was granted without a lease, so it cannot be renewed.",
        message="allocation {subject} has no lease to renew",
        remedy="request a lease when allocating, or extend the allocation if it has a duration",
    ),
    RejectionSpec(
        code=NOT_RESIZABLE,
        category="FAILED_PRECONDITION",
        meaning="The allocation cannot be resized in this way or in its current state.",
        message="cannot resize allocation {subject}: a resize cannot add the first node resource or remove the last",
        remedy="submit a new request",
        variants=(
            Variant(
                "reservation_id", "cannot resize allocation {subject}: it belongs to a reservation"
            ),
            Variant("preempt_ms", "cannot resize allocation {subject}: it is being preempted"),
            Variant(
                "replacement",
                "cannot resize allocation {subject}: it is being migrated",
                "finish the migration, then resize the replacement",
            ),
            Variant(
                "replaces",
                "cannot resize allocation {subject}: the allocation that it replaces is still active",
                "release the original allocation first",
            ),
        ),
    ),
    RejectionSpec(
        code=NOT_MIGRATABLE,
        category="FAILED_PRECONDITION",
        meaning="The allocation cannot be moved to another node.",
        message="cannot migrate allocation {subject}: it uses no node resources",
        remedy="submit a new request, then release this allocation",
        variants=(
            Variant(
                "reservation_id",
                "cannot migrate allocation {subject}: it belongs to a reservation",
                "cancel the reservation and create a new one",
            ),
            Variant(
                "preempt_ms",
                "cannot migrate allocation {subject}: it is being preempted",
                "submit a new request, or try again if the preemption is cancelled",
            ),
            Variant(
                "replacement",
                "allocation {subject} is already migrating to allocation {replacement}",
                "wait for the migration to finish, or release the replacement to cancel it",
            ),
            Variant(
                "replaces",
                "cannot migrate allocation {subject}: it replaces allocation {replaces}, which is still active",
                "release the original allocation first",
            ),
            Variant(
                "non_migratable",
                "cannot migrate allocation {subject}: it was requested as non-migratable, or over HTTP",
                "wait for its holder, or run `raftalloc allocation terminate ID --reason TEXT --grace 5m`",
            ),
            Variant(
                "gang_layout",
                "cannot migrate allocation {subject}: it belongs to a gang with a strict layout",
                "request a new gang, then release this one",
            ),
            Variant(
                "to",
                "allocation {subject} is already on the target node",
                "choose another node or omit the target",
            ),
        ),
    ),
    RejectionSpec(
        code=KIND_NOT_HELD,
        category="INVALID_ARGUMENT",
        meaning="A use report names a resource kind that the allocation does not hold.",
        message="the allocation holds no {subject}",
        remedy="report only the kinds that were granted",
    ),
)
