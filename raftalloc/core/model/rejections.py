"""Rejections returned by the state machine, with their messages, remedies and status categories.

A rejection's code, field, subject and numbers are stored in `Refused` events and must never change. Messages and
remedies are rendered on demand from `SPECS`, so they can be reworded.
"""

from __future__ import annotations

import dataclasses
import re
from dataclasses import dataclass
from typing import Final, Literal

from raftalloc.core.model.calendars import format_utc
from raftalloc.core.model.periods import budget_unit, format_unit_seconds
from raftalloc.core.model.quantities import PROVIDER, display_unit, format_quantity, kind_scope


@dataclass(frozen=True, slots=True)
class Rejection:
    """The reason a command was rejected.

    `subject` is the ID, name or resource kind concerned. `numbers` are in a fixed order; a name such as `asked.cpu`
    marks an amount of that kind in canonical units. `lost_nodes` names the lost nodes that tie up a quota. It is
    added to replies and never stored. `blocker` is only passed on to the `Refused` event.
    """

    code: str
    field: str = ""
    subject: str = ""
    numbers: tuple[tuple[str, int], ...] = ()
    lost_nodes: str = ""
    blocker: str = dataclasses.field(default="", compare=False, repr=False)

    def number(self, name: str) -> int:
        """Return the number called `name`, or 0."""
        for key, value in self.numbers:
            if key == name:
                return value
        return 0


NUMBER_MAX: Final = (1 << 63) - 1
"""Numbers are stored as int64. Larger values, such as a gang's total demand, are clamped to this."""

QUOTA_EXCEEDED: Final = "QUOTA_EXCEEDED"
NO_CAPACITY: Final = "NO_CAPACITY"
UNSATISFIABLE: Final = "UNSATISFIABLE"
UNKNOWN_KIND: Final = "UNKNOWN_KIND"
WRONG_SCOPE: Final = "WRONG_SCOPE"
LIMIT_REACHED: Final = "LIMIT_REACHED"
UNKNOWN_ALLOCATION: Final = "UNKNOWN_ALLOCATION"
ALREADY_ENDED: Final = "ALREADY_ENDED"
LEASE_EXPIRED: Final = "LEASE_EXPIRED"
STALE_TOKEN: Final = "STALE_TOKEN"
WRONG_OWNER: Final = "WRONG_OWNER"
NOT_WAITING: Final = "NOT_WAITING"
AGENT_BUSY: Final = "AGENT_BUSY"
NO_LEASE: Final = "NO_LEASE"
UNKNOWN_NODE: Final = "UNKNOWN_NODE"
NODE_IN_USE: Final = "NODE_IN_USE"
NODE_STATE: Final = "NODE_STATE"
NODE_THROTTLED: Final = "NODE_THROTTLED"
UNKNOWN_QUOTA: Final = "UNKNOWN_QUOTA"
QUOTA_IN_USE: Final = "QUOTA_IN_USE"
QUOTA_CYCLE: Final = "QUOTA_CYCLE"
UNKNOWN_RESERVATION: Final = "UNKNOWN_RESERVATION"
RESERVATION_NOT_OPEN: Final = "RESERVATION_NOT_OPEN"
RESERVATION_EXHAUSTED: Final = "RESERVATION_EXHAUSTED"
RESERVATION_AT_RISK: Final = "RESERVATION_AT_RISK"
WINDOW_PAST: Final = "WINDOW_PAST"
KEY_EXPIRED: Final = "KEY_EXPIRED"
KEY_REUSED: Final = "KEY_REUSED"
KEYS_EXHAUSTED: Final = "KEYS_EXHAUSTED"
RULES_UNKNOWN: Final = "RULES_UNKNOWN"
NOT_RESIZABLE: Final = "NOT_RESIZABLE"
NOT_MIGRATABLE: Final = "NOT_MIGRATABLE"
QUOTA_CHANGED: Final = "QUOTA_CHANGED"
BUDGET_EXCEEDED: Final = "BUDGET_EXCEEDED"
UNKNOWN_DELEGATION: Final = "UNKNOWN_DELEGATION"
UNKNOWN_RATE_LIMIT: Final = "UNKNOWN_RATE_LIMIT"
COST_EXCEEDS_BURST: Final = "COST_EXCEEDS_BURST"
NO_RATE_GRANTED: Final = "NO_RATE_GRANTED"
STALE_DRAW: Final = "STALE_DRAW"
THROTTLE_FULL: Final = "THROTTLE_FULL"
UNKNOWN_POOL: Final = "UNKNOWN_POOL"
POOL_EXISTS: Final = "POOL_EXISTS"
POOL_CHANGED: Final = "POOL_CHANGED"
POOL_IN_USE: Final = "POOL_IN_USE"
POOL_DEDICATED: Final = "POOL_DEDICATED"
UNKNOWN_TRIGGER: Final = "UNKNOWN_TRIGGER"
KIND_NOT_HELD: Final = "KIND_NOT_HELD"
UNKNOWN_ROLE: Final = "UNKNOWN_ROLE"
UNKNOWN_BINDING: Final = "UNKNOWN_BINDING"
UNKNOWN_TOKEN: Final = "UNKNOWN_TOKEN"
ROLE_IN_USE: Final = "ROLE_IN_USE"
LAST_ADMIN: Final = "LAST_ADMIN"
PRINCIPAL_LIMIT: Final = "PRINCIPAL_LIMIT"

EARLIEST_START: Final = "earliest_start"
"""The number, added to replies and never stored, that gives a reservation's first possible start."""

HOLDER: Final = "holder"
"""Field reported for the ID of a rate limiter or permit."""

TERMS: Final = "terms"
"""Field reported when the placement spec names an attribute that no node has."""

PRINCIPAL: Final = "principal"
"""Field reported when another principal is the owner. The subject names that principal."""

# Variant keys for cases that the stored field alone does not distinguish.
_RESIZE: Final = "(resize)"
_RESIZE_GPU: Final = "(resize GPU)"
_NO_MATCH: Final = " (no match)"
_NO_NODE: Final = "(no node)"
_NO_GPU: Final = "(no GPU)"
HELD_FOR: Final = "queue"
"""The field of a rejection for resources that are kept for a pending request."""
_PLANNED: Final = "(planned)"
_NO_PROVIDER: Final = "(no provider)"
_COMPACTED: Final = "(compacted)"
_COMPACTED_LIVE: Final = "(compacted, live)"

Category = Literal[
    "ABORTED",
    "ALREADY_EXISTS",
    "FAILED_PRECONDITION",
    "INVALID_ARGUMENT",
    "NOT_FOUND",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
]
"""The name of a gRPC status code. The core does not import gRPC."""


@dataclass(frozen=True, slots=True)
class Variant:
    """Wording for one case of a code. `key` is usually the rejection's field; an empty `remedy` keeps the default."""

    key: str
    message: str
    remedy: str = ""


@dataclass(frozen=True, slots=True)
class RejectionSpec:
    """The definition of a rejection code.

    Attributes:
        code: The stored, public identifier.
        category: The gRPC status returned to the caller.
        meaning: One line for the error reference.
        message: A template over the rejection's numbers, `subject`, `kind` and `supplier` ("node" or "provider").
        remedy: The suggested fix.
        waiting_helps: Whether the request might be granted if it were queued.
        variants: More specific wording for particular cases.
    """

    code: str
    category: Category
    meaning: str
    message: str
    remedy: str
    waiting_helps: bool = False
    variants: tuple[Variant, ...] = ()


SPECS: Final = (
    RejectionSpec(
        code=QUOTA_EXCEEDED,
        category="RESOURCE_EXHAUSTED",
        meaning="The request would exceed a quota limit.",
        message="quota {subject} exceeded for {kind}: {asked} requested, {used} in use, limit {limit}",
        remedy="release allocations or raise the quota",
        waiting_helps=True,
        variants=(
            Variant(
                HELD_FOR,
                "the rest of quota {subject} is held for pending request {request}",
                "retry after that request has started",
            ),
            Variant(
                _PLANNED,
                (
                    "the rest of quota {subject} is held for pending request {request}, which is "
                    "planned to start in {starts_in_ms}"
                ),
                "request a duration that ends before then",
            ),
            Variant(
                "borrowing",
                (
                    "quota {subject} exceeded for {kind}, even with borrowing: {asked} requested, {free} "
                    "available (nominal quota {nominal}, {used} in use)"
                ),
                "release allocations, or raise the nominal quota or the borrowing and lending limits",
            ),
            Variant(
                "count",
                "quota {subject} allows {limit} allocations at a time: {asked} requested, {used} active",
            ),
            Variant(
                "agent_id",
                (
                    "per-agent limit of quota {subject} exceeded for {kind}: {asked} requested, "
                    "{used} in use, limit {limit}"
                ),
            ),
            Variant(
                "agent_id.count",
                "quota {subject} allows {limit} allocations per agent: {asked} requested, {used} active",
            ),
        ),
    ),
    RejectionSpec(
        code=NO_CAPACITY,
        category="RESOURCE_EXHAUSTED",
        meaning="There is not enough free capacity for the request at present.",
        message=(
            "not enough {kind}: {asked} requested, at most {free_most} free on one eligible"
            " {supplier} ({free} in total)"
        ),
        remedy="request less or add capacity",
        waiting_helps=True,
        variants=(
            Variant(
                TERMS,
                "no node has the attribute {subject}",
                "register nodes with this attribute or use a different one",
            ),
            Variant(
                "gpu_models",
                (
                    "not enough free GPU capacity on matching devices: {asked} requested, at most "
                    "{free_most} available on one node"
                ),
                "allow more models in `gpu_models` or request less",
            ),
            Variant(
                "resources",
                "no eligible node can currently fit the whole request ({nodes_ready} nodes checked)",
            ),
            Variant(
                "count",
                (
                    "not enough capacity to start all {members} gang members together; {nodes_able}"
                    " nodes could fit at least one"
                ),
                "submit without `gang` so that members can start separately",
            ),
            Variant(
                HELD_FOR,
                "the free capacity is held for pending request {request}",
                "retry after that request has started",
            ),
            Variant(
                _PLANNED,
                "the free capacity is held for pending request {request}, which is planned to start in {starts_in_ms}",
                "request a duration that ends before then",
            ),
            Variant(
                "duration_ms",
                (
                    "capacity is free on {nodes_able} nodes, but a reservation or a planned start "
                    "needs it before this request would end"
                ),
                "set a duration that ends before then",
            ),
            Variant(
                "nodes",
                "not enough nodes are free throughout the window: {members} requested, {nodes_able} free",
                "reserve less, or choose another time",
            ),
            Variant(
                "extension_ms",
                "cannot extend the allocation: an upcoming reservation needs its {kind} ({asked})",
                "request a shorter extension",
            ),
            Variant(
                _RESIZE,
                "not enough {kind} to resize in place: {asked} more requested, {free_most} free",
                "request less, or migrate the allocation to a node with more free capacity first",
            ),
            Variant(
                _RESIZE_GPU,
                "not enough free capacity on matching devices to resize in place to {asked}",
                "request less, or migrate the allocation to a node with more free GPUs first",
            ),
        ),
    ),
    RejectionSpec(
        code=UNSATISFIABLE,
        category="FAILED_PRECONDITION",
        meaning="The request would not fit even if the fleet were idle.",
        message="no {supplier} has enough {kind} capacity: {asked} requested, the largest has {largest}",
        remedy="request less or register a larger node or provider",
        variants=(
            Variant(
                _NO_NODE,
                "no node with {kind} is registered",
                "run `raftalloc agent` on a machine, or `raftalloc node register NAME KIND=AMOUNT`; "
                "in Python, call `start_resource_tracking()`",
            ),
            Variant(
                _NO_GPU,
                "no node with a GPU is registered",
                "run `raftalloc agent` on a machine that has one, or `raftalloc node register NAME --gpu MODEL:COUNT`",
            ),
            Variant(
                _NO_PROVIDER,
                "no provider of {kind} is registered",
                "run `raftalloc node register NAME KIND=AMOUNT --provider`",
            ),
            Variant(
                "constraints",
                (
                    "no node that satisfies the constraints has enough {kind} capacity: {asked} "
                    "requested, the largest has {largest} ({nodes_matching} nodes checked)"
                ),
                "relax the constraints or request less",
            ),
            Variant(
                "constraints" + _NO_MATCH,
                "no node satisfies the constraints",
                "remove or relax a constraint",
            ),
            Variant(
                "gpu_models",
                "no node has enough matching GPUs: {asked} requested, at most {largest} on one node",
                "allow more models in `gpu_models` or request fewer GPUs",
            ),
            Variant(
                "gpu_models" + _NO_MATCH,
                "no eligible node has a GPU of a requested model",
                "allow another model; `raftalloc node list` shows the registered models",
            ),
            Variant(
                "pool",
                "pool {subject} has no nodes",
                "omit the pool, or use one that appears in a node's `pool` attribute",
            ),
            Variant(
                "nodes",
                "not enough nodes: {members} requested, {members_possible} match and are large enough",
                "reserve fewer nodes, relax the pool or constraints, or add nodes",
            ),
            Variant(
                "tolerations",
                (
                    "every matching node has a taint that the request does not tolerate "
                    "({nodes_matching} nodes checked)"
                ),
                "add a toleration or register a node without the taint",
            ),
            Variant(
                "count",
                "gang is too large: {members} members requested, the fleet can fit at most {members_possible}",
                "request a smaller gang or add capacity",
            ),
            Variant(
                "resources",
                "no single node has the capacity for all requested resources ({nodes_matching} nodes checked)",
                "split the request, or register a node that has all of these resources",
            ),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_KIND,
        category="FAILED_PRECONDITION",
        meaning="The request names a resource kind that is not registered.",
        message="no node or provider offers the resource kind {subject}",
        remedy="check the spelling, or register a node or provider that offers it",
    ),
    RejectionSpec(
        code=WRONG_SCOPE,
        category="FAILED_PRECONDITION",
        meaning="A node was used where a provider is required, or the reverse.",
        message="{subject} can only be offered by a {supplier}",
        remedy=(
            "register db_connections, query_capacity and api_quota on providers, and all "
            "other resources on nodes"
        ),
        variants=(
            Variant(
                "provider",
                "{subject} is already registered and cannot change between node and provider",
                "keep its current type, or remove it and register it again",
            ),
            Variant(
                "node_id",
                "{subject} is a provider; only nodes can report load",
                "use the ID of a node",
            ),
        ),
    ),
    RejectionSpec(
        code=LIMIT_REACHED,
        category="RESOURCE_EXHAUSTED",
        meaning="A built-in limit, such as the number of nodes, quotas or sessions, would be exceeded.",
        message="system limit reached for {subject}: the maximum is {limit}",
        remedy="remove unused entries and try again",
        variants=(
            Variant(
                "parent",
                "the quota tree would be too deep: the maximum depth is {limit}",
                "choose a parent closer to the root",
            ),
            Variant(
                "wait_ms",
                "the queue is full: the limit is {limit} requests",
                "try again later or cancel pending requests",
            ),
            Variant(
                "session",
                "too many client sessions: the limit is {limit}",
                "reuse existing clients, or try again after idle sessions expire",
            ),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_ALLOCATION,
        category="NOT_FOUND",
        meaning="No allocation or request has this ID, or its history has been deleted.",
        message="allocation or request {subject} not found",
        remedy="check the ID",
        variants=(
            Variant(
                _COMPACTED,
                "allocation or request {subject} not found; history before index {lowest_index} has been deleted",
                "check the ID; to keep more history, raise `storage.retention_days` and `storage.retention_gb`",
            ),
            Variant(
                _COMPACTED_LIVE,
                (
                    "allocation {subject} is live, but its grant at index {granted_index} cannot be "
                    "explained: history before index {lowest_index} has been deleted"
                ),
                "`raftalloc allocation get` and `raftalloc events history` still show it",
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
                    "set `RAFTALLOC_TLS_DIRECTORY` to that principal's certificate directory; "
                    "`raftalloc certs issue --client NAME` issues a certificate"
                ),
            ),
        ),
    ),
    RejectionSpec(
        code=NOT_WAITING,
        category="FAILED_PRECONDITION",
        meaning="The request cannot be cancelled because it is not pending.",
        message="request {subject} is not in the queue",
        remedy="if it was granted, release its allocations instead",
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
        code=UNKNOWN_NODE,
        category="NOT_FOUND",
        meaning="No node or provider has this ID.",
        message="node or provider {subject} not found",
        remedy="check the ID with `raftalloc node list`, or register it",
    ),
    RejectionSpec(
        code=NODE_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The node cannot be removed while it has allocations or reservations.",
        message="node {subject} still has {allocations} allocations and {reservations} reservations",
        remedy="drain the node first or force its removal",
    ),
    RejectionSpec(
        code=NODE_STATE,
        category="FAILED_PRECONDITION",
        meaning="The operation is not allowed while the node is cordoned, draining or lost.",
        message="node {subject} is not ready",
        remedy="uncordon the node or, if it is lost, wait for it to reconnect",
        variants=(
            Variant(
                "stage",
                "node {subject} is being removed from its elastic pool",
                "raise the pool's minimum size to get another node",
            ),
        ),
    ),
    RejectionSpec(
        code=NODE_THROTTLED,
        category="RESOURCE_EXHAUSTED",
        meaning="The request needs a node whose measured CPU or memory use exceeded its threshold.",
        message="node {subject} has capacity but is throttled: its measured CPU use exceeded {threshold}%",
        remedy="try again when the load has fallen, use critical priority or raise the threshold",
        waiting_helps=True,
        variants=(
            Variant(
                "memory_threshold",
                "node {subject} has capacity but is throttled: its measured memory use exceeded {threshold}%",
            ),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_QUOTA,
        category="NOT_FOUND",
        meaning="No quota has this name.",
        message="quota {subject} not found",
        remedy="check the name, or create the quota with `raftalloc quota set`",
        variants=(
            Variant(
                "agent_type.unknown",
                "agent type {subject} has no quota, and this cluster requires one",
            ),
        ),
    ),
    RejectionSpec(
        code=QUOTA_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The quota cannot be deleted because it is in use, has children or is built in.",
        message="cannot delete quota {subject}: it is in use or built in "
        "(allocations and reservations: {allocations}, child quotas: {children})",
        remedy="end its allocations and reservations and remove its children; root and default are permanent",
    ),
    RejectionSpec(
        code=QUOTA_CYCLE,
        category="FAILED_PRECONDITION",
        meaning="The change would make a quota its own ancestor.",
        message="cannot set the parent of quota {subject}: this would create a cycle",
        remedy="choose a parent outside this quota's subtree; root cannot have a parent",
    ),
    RejectionSpec(
        code=UNKNOWN_RESERVATION,
        category="NOT_FOUND",
        meaning="The reservation does not exist or has ended.",
        message="reservation {subject} not found",
        remedy="check the ID; ended reservations appear only in the event history",
    ),
    RejectionSpec(
        code=RESERVATION_NOT_OPEN,
        category="FAILED_PRECONDITION",
        meaning="The allocation would run outside the reservation's time window.",
        message="reservation {subject} is not active",
        remedy="allocate between the reservation's start and end times",
        variants=(
            Variant(
                "extension_ms",
                "cannot extend the allocation past the end of reservation {subject}",
                "request a shorter extension",
            ),
        ),
    ),
    RejectionSpec(
        code=RESERVATION_EXHAUSTED,
        category="RESOURCE_EXHAUSTED",
        meaning="The request exceeds the reservation's remaining capacity.",
        message="not enough {kind} in reservation {subject}: {asked} requested, {left} left",
        remedy="request less or release allocations that use the reservation",
        variants=(
            Variant(
                "count",
                "the nodes of reservation {subject} can take {members_possible} members of the {members} requested",
                "request fewer or smaller members, or release allocations that use the reservation",
            ),
        ),
    ),
    RejectionSpec(
        code=RESERVATION_AT_RISK,
        category="FAILED_PRECONDITION",
        meaning="The reservation is open, but its capacity is not available at present.",
        message="reservation {id} is at risk: {subject} can no longer serve it, and it fits nowhere else",
        remedy="restore, free or add capacity; the reservation then recovers automatically",
        variants=(
            Variant(
                "resources",
                "the capacity of reservation {id} on {subject} is still used by preempted or migrating allocations",
                "try again after their grace period",
            ),
            Variant(
                "pool",
                "reservation {id} is waiting for a node in elastic pool {subject}",
                "check that `raftalloc autoscale` is running",
            ),
        ),
    ),
    RejectionSpec(
        code=WINDOW_PAST,
        category="INVALID_ARGUMENT",
        meaning="The reservation's start time has already passed.",
        message="the reservation's start time is {late_ms} in the past",
        remedy="choose a start time in the future",
    ),
    RejectionSpec(
        code=KEY_EXPIRED,
        category="FAILED_PRECONDITION",
        meaning="The idempotency key or session has expired, so the original result is unavailable.",
        message="the idempotency record for this request has expired; any earlier result is no longer stored",
        remedy="list the agent's allocations to see whether the request succeeded, then use a new session or key",
    ),
    RejectionSpec(
        code=KEY_REUSED,
        category="ALREADY_EXISTS",
        meaning="The idempotency key, sequence number or budget token was used for a different request.",
        message="this idempotency key or sequence number was already used for a different request",
        remedy="use a new key or sequence number for each request",
        variants=(
            Variant(
                "token",
                "this token is already in use",
                "use a new token for each delegation",
            ),
        ),
    ),
    RejectionSpec(
        code=KEYS_EXHAUSTED,
        category="RESOURCE_EXHAUSTED",
        meaning="The cluster cannot store any more idempotency keys.",
        message="too many idempotency keys in use: the limit is {limit}",
        remedy="use sessions instead of idempotency keys",
    ),
    RejectionSpec(
        code=RULES_UNKNOWN,
        category="FAILED_PRECONDITION",
        meaning="A feature needs newer rules, or the requested rules version is outdated or unsupported.",
        message="cannot switch to rules version {subject}: the cluster uses version {now}",
        remedy="choose a newer version that every replica supports",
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
        code=QUOTA_CHANGED,
        category="ABORTED",
        meaning="The quota's version differs from the version that the change expected.",
        message="version conflict on quota {subject}: expected version {given}, found {version}",
        remedy="review the changes with `raftalloc quota diff`, then apply again",
    ),
    RejectionSpec(
        code=BUDGET_EXCEEDED,
        category="RESOURCE_EXHAUSTED",
        meaning="The request needs more than remains of a quota's budget or a delegated budget.",
        message=(
            "not enough {kind} budget in quota {subject}: {asked_time} requested, "
            "{left_time} of {budget_time} left in this period"
        ),
        remedy="request a shorter duration or raise the budget",
        waiting_helps=True,
        variants=(
            Variant(
                "terms.budget_token",
                "not enough {kind} budget delegated from quota {subject}: {asked_time} requested, {left_time} left",
                "request a shorter duration or use a larger delegation",
            ),
            Variant(
                "amounts",
                (
                    "not enough {kind} budget to delegate from quota {subject}: {asked_time} "
                    "requested, {left_time} left"
                ),
                "delegate less or raise the budget",
            ),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_DELEGATION,
        category="NOT_FOUND",
        meaning="The delegation does not exist or has ended, or there is no budget to delegate.",
        message="delegation {subject} does not exist or has ended",
        remedy="create a new delegation with `raftalloc quota delegate`",
        variants=(
            Variant(
                "quota",
                "{subject} has no budget that this agent can delegate",
                "put the agent type under a quota that has a budget: `raftalloc quota set TYPE --parent QUOTA`",
            ),
            Variant(
                "amounts",
                "neither quota {subject} nor its ancestors have a budget for a requested resource kind",
                "set a budget for each delegated kind first",
            ),
            Variant("parent_token", "the parent token does not match an active delegation"),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_RATE_LIMIT,
        category="NOT_FOUND",
        meaning="The rate limit does not exist, or none applies to the caller.",
        message="rate limit {subject} does not exist",
        remedy="check the name with `raftalloc limit list`, or create it with `raftalloc limit set`",
        variants=(Variant("caller.name", "no rate limit named {subject} applies to this caller"),),
    ),
    RejectionSpec(
        code=COST_EXCEEDS_BURST,
        category="FAILED_PRECONDITION",
        meaning="The call costs more than a rate limit can ever admit at once.",
        message="a cost of {cost} {subject} exceeds the burst of {burst}",
        remedy="split the call or raise the limit's burst",
    ),
    RejectionSpec(
        code=NO_RATE_GRANTED,
        category="FAILED_PRECONDITION",
        meaning="The allocation holds no rate for the provider, or the provider is ambiguous.",
        message="allocation {id} holds no api_quota or query_capacity",
        remedy="request one of them, or use a rate limiter without an allocation",
        variants=(
            Variant(
                "caller.name",
                "allocation {id} holds rates for: {subject}",
                "name one of these providers",
            ),
        ),
    ),
    RejectionSpec(
        code=STALE_DRAW,
        category="ABORTED",
        meaning="A later draw by the same holder has already been applied.",
        message="a later draw by holder {subject} has already been applied",
        remedy="send one draw at a time per holder, with increasing sequence numbers",
    ),
    RejectionSpec(
        code=THROTTLE_FULL,
        category="RESOURCE_EXHAUSTED",
        meaning="There are too many rate limits, or too many limiters and permits on one provider.",
        message="cannot add a rate limit for {subject}: the cluster already has {limit}",
        remedy="delete unused limits, or limit a quota instead of each of its agents",
        variants=(
            Variant(
                HOLDER,
                "{subject} already has {limit} active limiters and recent permits",
                "retry in a few seconds, and share one limiter among many calls",
            ),
        ),
    ),
    RejectionSpec(
        code=UNKNOWN_POOL,
        category="NOT_FOUND",
        meaning="No pool with this name is defined.",
        message="pool {subject} not found",
        remedy="check the name with `raftalloc pool list`, or run `raftalloc pool create`",
        variants=(
            Variant(
                "template",
                "pool {subject} is not elastic",
                "give it a node template and a maximum size with `raftalloc pool update`",
            ),
        ),
    ),
    RejectionSpec(
        code=POOL_EXISTS,
        category="ALREADY_EXISTS",
        meaning="A pool with this name is already defined.",
        message="pool {subject} already exists",
        remedy="use `raftalloc pool update`, or choose another name",
    ),
    RejectionSpec(
        code=POOL_CHANGED,
        category="ABORTED",
        meaning="The pool was changed after it was read.",
        message="pool {subject} was changed concurrently: it is at version {version}, not {given}",
        remedy="read the pool again and repeat the change",
    ),
    RejectionSpec(
        code=POOL_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The pool still has members, or requests or reservations that name it.",
        message="pool {subject} still has {nodes} nodes, {requests} requests waiting and {reservations} reservations",
        remedy="move or remove its nodes and providers, and cancel the rest",
        variants=(
            Variant(
                "template",
                "pool {subject} still has {nodes} nodes that the autoscaler ordered",
                "set its minimum and maximum to 0, and let `raftalloc autoscale` remove them",
            ),
            Variant(
                "max_nodes",
                "{reservations} reservations are waiting for new nodes of pool {subject}",
                "keep a template that fits them and a maximum of at least {nodes}, or cancel them",
            ),
        ),
    ),
    RejectionSpec(
        code=POOL_DEDICATED,
        category="FAILED_PRECONDITION",
        meaning="The request could only be placed in a pool that is dedicated to other quotas.",
        message="pool {subject} is dedicated to other quotas, and nothing else can serve this request",
        remedy="use another pool, or add the quota with `raftalloc pool update --dedicated-to`",
    ),
    RejectionSpec(
        code=KIND_NOT_HELD,
        category="INVALID_ARGUMENT",
        meaning="A use report names a resource kind that the allocation does not hold.",
        message="the allocation holds no {subject}",
        remedy="report only the kinds that were granted",
    ),
    RejectionSpec(
        code=UNKNOWN_TRIGGER,
        category="NOT_FOUND",
        meaning="No conditional reservation is waiting for this trigger.",
        message="no reservation is waiting for trigger {subject}",
        remedy="check the name with `raftalloc reservation list`; a reservation fires only once",
    ),
    RejectionSpec(
        code=UNKNOWN_ROLE,
        category="NOT_FOUND",
        meaning="No role has this name.",
        message="role {subject} not found",
        remedy="check the name with `raftalloc auth role list`",
    ),
    RejectionSpec(
        code=UNKNOWN_BINDING,
        category="NOT_FOUND",
        meaning="The principal has no matching binding.",
        message="principal {subject} has no such binding",
        remedy="check its bindings with `raftalloc auth list`",
    ),
    RejectionSpec(
        code=UNKNOWN_TOKEN,
        category="NOT_FOUND",
        meaning="No bearer token has this ID.",
        message="token {subject} not found",
        remedy="check the ID with `raftalloc auth token list`",
    ),
    RejectionSpec(
        code=ROLE_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The role is bound to a principal, or is the default role.",
        message="role {subject} is still bound or is the default role",
        remedy="remove its bindings, or choose another default role",
    ),
    RejectionSpec(
        code=LAST_ADMIN,
        category="FAILED_PRECONDITION",
        meaning="The change would leave the cluster without an administrator.",
        message="{subject} is the last administrator",
        remedy="bind the role admin to another principal first",
    ),
    RejectionSpec(
        code=PRINCIPAL_LIMIT,
        category="RESOURCE_EXHAUSTED",
        meaning="The caller has reached its own limit on sessions, keys or pending requests.",
        message="this principal has reached its limit of {limit} {subject}",
        remedy="wait for some to end, or raise the limit with `raftalloc auth limit`",
    ),
)
_BY_CODE: Final = {spec.code: spec for spec in SPECS}
CODES: Final = tuple(_BY_CODE)

_PLURAL_AFTER_ONE: Final = re.compile(
    r"(?<![\w.])1 (allocation|connection|core|GPU|member|node|request|reservation)s\b"
)


class _Placeholders(dict[str, str]):
    """Template values. A missing number renders as a dash, so reporting a rejection cannot fail."""

    def __missing__(self, key: str) -> str:
        return "-"


def describe(rejection: Rejection) -> str:
    """Render the rejection's message, with amounts in display units."""
    values = _Placeholders(subject=rejection.subject)
    for key, number in rejection.numbers:
        name, _, kind = key.partition(".")
        values[name] = _format_number(name, kind, number)
        if kind:
            values["kind"] = kind
    values["supplier"] = "provider" if kind_scope(rejection.subject) == PROVIDER else "node"
    template, _ = _select_wording(rejection)
    if rejection.lost_nodes:
        values["lost_nodes"] = rejection.lost_nodes
        template += "; this includes allocations on lost {lost_nodes}"
    if start_ms := rejection.number(EARLIEST_START):
        template += f"; the earliest window that fits starts at {format_utc(start_ms)}"
    return _PLURAL_AFTER_ONE.sub(r"1 \1", template.format_map(values))


def suggest_remedy(rejection: Rejection, *, may_wait: bool = False) -> str:
    """Suggest a fix. Set `may_wait` if the rejected call has a `wait` option."""
    _, remedy = _select_wording(rejection)
    if _exceeds_whole_limit(rejection):
        return "request less or raise the quota" if rejection.code == QUOTA_EXCEEDED else remedy
    if rejection.number(EARLIEST_START):
        return "book that window with `--start earliest`, or reserve less"
    if rejection.lost_nodes:
        return (
            "release them, or have an operator run `raftalloc allocation terminate` or "
            "`raftalloc queue set --lost-timeout`"
        )
    if may_wait and _BY_CODE[rejection.code].waiting_helps and rejection.field != TERMS:
        return f"set `wait` to queue the request; otherwise {remedy}"
    return remedy


def may_fit_later(rejection: Rejection) -> bool:
    """Return whether the cause is other usage, which may end."""
    return _BY_CODE[rejection.code].waiting_helps and not _exceeds_whole_limit(rejection)


def _select_wording(rejection: Rejection) -> tuple[str, str]:
    """Return the most specific message template and remedy."""
    spec, key = _BY_CODE[rejection.code], _variant_key(rejection)
    for variant in spec.variants:
        if variant.key == key:
            return variant.message, variant.remedy or spec.remedy
    return spec.message, spec.remedy


def _variant_key(rejection: Rejection) -> str:
    code, field = rejection.code, rejection.field
    numbers = dict(rejection.numbers)
    counted = {"constraints": "nodes_matching", "gpu_models": "largest.gpu"}.get(field, "")
    if code == UNSATISFIABLE and numbers.get(counted) == 0:
        return field + _NO_MATCH
    kind = field.removeprefix("resources.")
    if code == UNSATISFIABLE and numbers.get(f"largest.{kind}") == 0:
        if kind_scope(kind) == PROVIDER:
            return _NO_PROVIDER
        return _NO_GPU if kind == "gpu" else _NO_NODE
    if field == "duration_ms" and "request" in numbers:
        return _PLANNED
    if code == UNKNOWN_ALLOCATION and numbers:
        return _COMPACTED_LIVE if "granted_index" in numbers else _COMPACTED
    # A new request reports its member count; a resize does not.
    if code == NO_CAPACITY and "members" not in numbers:
        if field == "gpu_models":
            return _RESIZE_GPU
        if field.startswith("resources."):
            return _RESIZE
    return field


def _format_number(name: str, kind: str, number: int) -> str:
    if not kind:
        return _format_duration(number) if name.endswith("_ms") else str(number)
    if name.endswith("_time"):
        _, counted_unit = budget_unit(kind)
        return f"{format_unit_seconds(kind, number)} {counted_unit}".rstrip()
    return f"{format_quantity(kind, number)} {display_unit(kind)}"


def _format_duration(duration_ms: int) -> str:
    """Format a duration in its two largest units: 2h 5m, 3.2s, 7ms."""
    if duration_ms < 1000:
        return f"{duration_ms}ms"
    if duration_ms < 60_000:
        whole, rest = divmod(duration_ms // 100, 10)
        return f"{whole}.{rest}s" if rest else f"{whole}s"
    minutes, seconds = divmod(duration_ms // 1000, 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    parts = ((days, "d"), (hours, "h"), (minutes, "m"), (seconds, "s"))
    return " ".join([f"{count}{unit}" for count, unit in parts if count][:2])


def _exceeds_whole_limit(rejection: Rejection) -> bool:
    """Return whether the request exceeds even an unused quota or budget, so that waiting cannot help."""
    numbers = {name.partition(".")[0]: value for name, value in rejection.numbers}
    return any(
        numbers.get(requested, 0) > numbers.get(allowed, NUMBER_MAX)
        for requested, allowed in (("asked", "limit"), ("asked_time", "budget_time"))
    )
