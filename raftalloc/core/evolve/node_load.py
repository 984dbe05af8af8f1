"""Apply node load reports to the state."""

from raftalloc.core.model.events import NodeMeasured
from raftalloc.core.state.deadlines import TimerType
from raftalloc.core.state.root import State


def apply_load_report(state: State, event: NodeMeasured) -> None:
    """Record a load report and schedule its expiry. An empty report clears the current one."""
    row = state.fleet.row(event.node_id)
    reports = state.fleet.load_reports
    assert row >= 0, "load report for an unknown node"
    if event.shares or event.busy_devices:
        shape = state.fleet.matrix.free.shape
        reports.record(row, event, state.kinds.columns(event.beyond), shape)
        state.deadlines.push(event.until_ms, TimerType.LOAD_REPORT, event.node_id)
    else:
        reports.discard(row)
    state.schedule_node_throttling((row,))
