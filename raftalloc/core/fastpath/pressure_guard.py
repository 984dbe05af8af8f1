"""Keep the fast path available while nodes are throttled.

The kernel places a whole run on one set of nodes. Critical requests may use throttled nodes and the
others may not, so a run ends where one class follows the other.
"""

from __future__ import annotations

import numpy as np

from raftalloc.core.columnar.columns import Column
from raftalloc.core.fastpath.commit import Run
from raftalloc.core.fastpath.kernel_arrays import KernelInput
from raftalloc.core.model.commands import CRITICAL
from raftalloc.core.model.quantities import NODE, kind_scope
from raftalloc.core.state.fleet import Mask
from raftalloc.core.state.root import State


def count_same_class(state: State, run: Run) -> int:
    """Count the leading commands whose requests for nodes are all critical, or all not."""
    grants = _node_grants(state, run.inputs)
    critical = run.inputs.priority[grants] >= CRITICAL
    others = grants[critical != critical[:1]]
    return int(np.flatnonzero(~run.is_release)[others[0]]) if len(others) else len(run.is_release)


def schedulable_nodes(state: State, inputs: KernelInput) -> Mask:
    """Return the cached mask of nodes open to a run that `count_same_class` has bounded."""
    fleet = state.fleet
    if not fleet.throttled or (inputs.priority[_node_grants(state, inputs)] >= CRITICAL).any():
        return fleet.eligible_mask((), ())
    return fleet.unthrottled_mask()


def _node_grants(state: State, inputs: KernelInput) -> Column:
    """Return the index of the grant for each node-scoped demand part, in order."""
    on_node = np.array([kind_scope(kind) == NODE for kind in state.kinds.names], np.bool_)
    grants = np.repeat(np.arange(len(inputs.priority)), np.diff(inputs.starts))
    node_grants: Column = grants[on_node[inputs.kinds]]
    return node_grants
