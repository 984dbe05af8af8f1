"""Tell apart the budgets of a quota that can block work.

Events record only the quota and the kind. The rollups add a scope to that name, as rate limits have.
"""

from typing import Final

from raftalloc.core.model.events import Refused
from raftalloc.core.model.scheduling.blockers import (
    BUDGET,
    SCOPE_SEPARATOR,
    Blocker,
    refused_blocker,
)
from raftalloc.core.model.throttling.throttle_events import CallThrottled

WORKFLOW_SCOPE: Final = "workflow"
DELEGATION_SCOPE: Final = "delegation"
HELD_SCOPE: Final = "held"
"""The rest of the quota's budget, or of a workflow's, was held for calls in progress."""
_BY_FIELD: Final = {
    "workflow_id": WORKFLOW_SCOPE,
    "caller.workflow_id": WORKFLOW_SCOPE,
    "terms.budget_token": DELEGATION_SCOPE,
}


def scoped_blocker(event: Refused | CallThrottled) -> str:
    """Return the blocker of a rejection or a throttled call, or an empty string if nothing was short."""
    if isinstance(event, Refused):
        blocker, scope = refused_blocker(event), _BY_FIELD.get(event.field)
    else:
        blocker, scope = event.blocker, HELD_SCOPE
    is_scoped = scope and Blocker.decode(blocker).type == BUDGET
    return f"{blocker}{SCOPE_SEPARATOR}{scope}" if is_scoped else blocker
