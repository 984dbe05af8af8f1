"""Find the quota and provider capacity that are tied up on lost nodes, for rejections and explanations."""

from collections import Counter

from raftalloc.core import work
from raftalloc.core.quota.model_usage import charged_parts
from raftalloc.core.state.quotas.tenancy import Agent
from raftalloc.core.state.root import State


def usage_on_lost_nodes(
    state: State, quota: str, kind: str, agent: Agent | None = None
) -> list[tuple[str, int]]:
    """Return `(node or provider, usage)` for a quota or one of its agents, largest first.

    An empty `kind` counts allocations. The root quota covers all of them.
    """
    allocations = state.allocations
    quota_row = state.quotas.row(quota)
    column = state.kinds.column(kind)
    usage: Counter[str] = Counter()
    for node in sorted(state.fleet.lost_ms):
        for row in work.counted(allocations.supplier_index.rows(node), 5):
            if (
                state.quotas.in_subtree(allocations.get(row, "quota"), quota_row)
                and (agent is None or agent.owns_row(state, row))
                and not state.is_uncharged(row)
            ):
                amounts = (amount for each, amount in charged_parts(state, row) if each == column)
                usage[state.fleet.ids[node]] += sum(amounts) if kind else 1
    return (+usage).most_common()
