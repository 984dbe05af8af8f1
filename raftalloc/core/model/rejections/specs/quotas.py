"""Rejections for quotas and budgets."""

from typing import Final

from raftalloc.core.model.rejections.codes import (
    BUDGET_EXCEEDED,
    DURATION_EXCEEDED,
    HELD_FOR,
    MODEL_NOT_ALLOWED,
    QUOTA_CHANGED,
    QUOTA_CYCLE,
    QUOTA_EXCEEDED,
    QUOTA_IN_USE,
    UNKNOWN_BUDGET,
    UNKNOWN_DELEGATION,
    UNKNOWN_QUOTA,
    UNPRICED_MODEL,
)
from raftalloc.core.model.rejections.spec import (
    PLANNED,
    SHARED,
    SPENT,
    RejectionSpec,
    Variant,
)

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
                PLANNED,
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
                "extension_ms",
                (
                    "cannot extend the allocation above the limit of quota {subject}: it has {asked} of "
                    "{kind}, {used} would still be in use, limit {limit}"
                ),
                "release other allocations of the quota, or raise it",
            ),
            Variant(
                "caller",
                "quota {subject} allows no calls, because its limit on {kind} is 0",
                "raise the limit",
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
        code=DURATION_EXCEEDED,
        category="FAILED_PRECONDITION",
        meaning="The request or extension is longer than the quota's maximum duration.",
        message="quota {subject} allows a duration of at most {limit_ms}: {asked_ms} requested",
        remedy="request a shorter duration, or raise the limit with `raftalloc quota set --max-duration`",
        variants=(
            Variant(
                "extension_ms",
                "quota {subject} allows a duration of at most {limit_ms}: the extension would make it {asked_ms}",
                "extend it by less, or save the work and request a new allocation",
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
            Variant(
                "agent_type.unbudgeted",
                "agent type {subject} has no quota, so its calls would escape every cost budget",
                "correct agent_type or the binding's scope, or create the quota with `raftalloc quota set`",
            ),
            Variant(
                "agent_type.uncounted",
                "agent type {subject} has no quota, so its calls would escape every token budget",
                "correct agent_type or the binding's scope, or create the quota with `raftalloc quota set`",
            ),
            Variant(
                "agent_type.missing",
                "the caller names no agent or agent type, and this cluster requires a quota",
                "set agent_type to the quota that pays for the call",
            ),
        ),
    ),
    RejectionSpec(
        code=QUOTA_IN_USE,
        category="FAILED_PRECONDITION",
        meaning="The quota cannot be deleted because it has work, children or bindings, or is built in.",
        message="cannot delete quota {subject}: it is in use or built in "
        "(allocations and reservations: {allocations}, child quotas: {children})",
        remedy="end its allocations and reservations and remove its children; root and default are permanent",
        variants=(
            Variant(
                "bindings",
                "cannot delete quota {subject}: it is the scope of {bindings} bindings",
                "have an administrator find them with `raftalloc auth list`, and remove each with "
                "`raftalloc auth unbind PRINCIPAL --scope QUOTA`",
            ),
        ),
    ),
    RejectionSpec(
        code=QUOTA_CYCLE,
        category="FAILED_PRECONDITION",
        meaning="The change would make a quota its own ancestor.",
        message="cannot set the parent of quota {subject}: this would create a cycle",
        remedy="choose a parent outside this quota's subtree; root cannot have a parent",
    ),
    RejectionSpec(
        code=QUOTA_CHANGED,
        category="ABORTED",
        meaning="The quota's version differs from the version that the change expected.",
        message="version conflict on quota {subject}: expected version {given}, found {version}",
        remedy="review the changes with `raftalloc diff -f FILE`, then apply again",
        variants=(
            Variant(
                "within", "a concurrent change to the quotas conflicts with this one", "try again"
            ),
        ),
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
                "workflow_id",
                "not enough {kind} budget for this workflow in quota {subject}: {asked_time} requested, "
                "{left_time} of {budget_time} left",
                "request a shorter duration or raise the workflow budget",
            ),
            Variant(
                "resources" + SPENT,
                "the {kind} budget of quota {subject} is spent: none of {budget_time} is left",
                "raise the budget with `raftalloc quota set --budget`",
            ),
            Variant(
                "workflow_id" + SPENT,
                "this workflow's {kind} budget in quota {subject} is spent: none of {budget_time} is left",
                "raise its cap with `raftalloc quota set --workflow-budget`",
            ),
            Variant(
                "usage",
                "not enough {kind} budget in quota {subject}: the call needs {asked_time}, and "
                "{left_time} of {budget_time} is left",
                "raise the budget with `raftalloc quota set --budget`",
            ),
            Variant(
                "caller.workflow_id",
                "not enough {kind} budget for this workflow in quota {subject}: the call needs "
                "{asked_time}, and {left_time} of {budget_time} is left",
                "stop the workflow, or raise its cap with `raftalloc quota set --workflow-budget`",
            ),
            Variant(
                "caller.workflow_id" + SHARED,
                "calls without a workflow share one {kind} budget in quota {subject}: the call needs "
                "{asked_time}, and {left_time} of {budget_time} is left",
                "name the call's workflow with the header X-Raftalloc-Workflow or with workflow_id, or "
                "raise the cap with `raftalloc quota set --workflow-budget`",
            ),
            Variant(
                "workflow_id" + SHARED,
                "work without a workflow shares one {kind} budget in quota {subject}: "
                "{left_time} of {budget_time} is left, which is too little",
                "name its workflow with workflow_id (`--workflow`), or raise the cap with "
                "`raftalloc quota set --workflow-budget`",
            ),
            Variant(
                "to",
                "not enough {kind} budget in quota {subject} to move to a dearer node: it costs "
                "{asked_time} more, and {left_time} of {budget_time} is left",
                "free a node at the present price, or raise the budget with `raftalloc quota set --budget`",
            ),
            Variant(
                "to.workflow_id",
                "not enough {kind} budget for this workflow in quota {subject} to move to a dearer node: "
                "it costs {asked_time} more, and {left_time} of {budget_time} is left",
                "free a node at the present price, or raise the cap with "
                "`raftalloc quota set --workflow-budget`",
            ),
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
        code=UNPRICED_MODEL,
        category="FAILED_PRECONDITION",
        meaning="A cost budget covers the call, but its model has no price.",
        message="a cost budget covers this call, but its model has no price; run `raftalloc price set {subject}`",
        remedy="give each PRICE per million, or 0 for a free model",
    ),
    RejectionSpec(
        code=MODEL_NOT_ALLOWED,
        category="FAILED_PRECONDITION",
        meaning="The call's model is not on the list of its quota, or of a quota above.",
        message="the model is not on the list of quota {subject}",
        remedy="call a listed model, or change the list with `raftalloc quota set --models`",
    ),
    RejectionSpec(
        code=UNKNOWN_BUDGET,
        category="NOT_FOUND",
        meaning="The quota has no budget of this kind, or the workflow has spent nothing of one.",
        message="quota {subject} has no budget of this kind",
        remedy="see `raftalloc quota show` for its budgets",
        variants=(
            Variant(
                "workflow", "this workflow has spent nothing of such a budget in quota {subject}"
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
)
