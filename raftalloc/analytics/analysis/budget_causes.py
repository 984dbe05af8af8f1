"""Say whose budget blocked work: a quota's, or that of the workflows in it."""

from collections import Counter
from typing import Final

from raftalloc.analytics.analysis.capacity import CapacityModel
from raftalloc.analytics.analysis.wording import describe_cause, describe_names
from raftalloc.analytics.rollups.budget_scopes import HELD_SCOPE, WORKFLOW_SCOPE
from raftalloc.analytics.rollups.measures import OTHERS, WORKFLOW
from raftalloc.api.v1.analytics_pb2 import Bottleneck
from raftalloc.core.model.quotas.quota_spec import NO_WORKFLOW
from raftalloc.core.model.scheduling.blockers import Blocker

WORKFLOWS_MAX: Final = 100
_WORKFLOWS_NAMED_MAX: Final = 3


def name_budget_owner(model: CapacityModel, cause: Blocker, bottleneck: Bottleneck) -> None:
    """Complete a budget's bottleneck if workflow budgets are, or may be, its cause."""
    quota = f"quota {bottleneck.name}"
    if bottleneck.scope == WORKFLOW_SCOPE:
        if names := _find_workflows(model, cause):
            bottleneck.workflows[:] = names[:WORKFLOWS_MAX]
            noun = "workflow" if len(names) == 1 else "workflows"
            owner = f"{noun} {describe_names(names, _WORKFLOWS_NAMED_MAX)} in {quota}"
            bottleneck.description = describe_cause(cause, owner)
        return
    # Only a rejection records which of the two budgets was short.
    is_unrecorded = bottleneck.scope == HELD_SCOPE or bottleneck.wait_seconds > 0
    settings = model.tracker.limits.quotas.get(bottleneck.name)
    if not (is_unrecorded and settings):
        return
    if any(each.kind == cause.kind for each in settings.allowance.workflow_budgets):
        has_own = any(each.kind == cause.kind for each in settings.allowance.budgets)
        owner = f"{quota} or of a workflow in it" if has_own else f"a workflow in {quota}"
        bottleneck.description = describe_cause(cause, owner)


def _find_workflows(model: CapacityModel, cause: Blocker) -> list[str]:
    """Return the rejected workflows, the most often rejected first."""
    history = model.history.across_pools()
    totals = history.totals(("rejections",), (WORKFLOW,), blocker=(cause.encode(),))
    counts = Counter({name or NO_WORKFLOW: count for (name,), (count,) in totals.items()})
    return sorted(counts, key=lambda name: (name == OTHERS, -counts[name], name))
