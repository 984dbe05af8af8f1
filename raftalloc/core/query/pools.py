"""Views of pools."""

from dataclasses import dataclass, replace

from raftalloc.core import work
from raftalloc.core.decide.pools.evictions import misplaced_ids
from raftalloc.core.decide.pools.scaling import is_scaling_due
from raftalloc.core.model.fleet.pools import PoolNodeChanged, PoolSet
from raftalloc.core.model.records import KindUse
from raftalloc.core.query.pool_growth import growth_limits
from raftalloc.core.query.views import usage_by_kind
from raftalloc.core.scheduler.pools.sizes import PoolSize, compute_pool_sizes
from raftalloc.core.state.root import State

KEPT = "KEPT"
MIGRATING = "MIGRATING"
PREEMPTING = "PREEMPTING"
WAITING = "WAITING"


@dataclass(frozen=True, slots=True)
class Misplaced:
    """An allocation that its node's pool excludes.

    `status` is `KEPT`, `MIGRATING`, `PREEMPTING`, or `WAITING` for a place to migrate to.
    `deadline_ms` is when it ends, or 0.
    """

    allocation_id: int
    agent_id: str
    node_id: str
    status: str
    deadline_ms: int


@dataclass(frozen=True, slots=True)
class PoolView:
    """A pool with its members and their usage. One that is only a node label has version 0.

    Attributes:
        size: Set for an elastic pool, like the remaining fields.
        is_scaling_due: Whether `ScalePool` would change anything.
        notes: What keeps it from growing, and how its machines differ from the template.
        retry_ms: The end of its backoff, or 0.
    """

    definition: PoolSet
    node_ids: tuple[str, ...]
    provider_ids: tuple[str, ...]
    kinds: tuple[KindUse, ...]
    size: PoolSize | None = None
    managed: tuple[PoolNodeChanged, ...] = ()
    is_scaling_due: bool = False
    notes: tuple[str, ...] = ()
    retry_ms: int = 0


def pools(state: State, name: str = "") -> list[PoolView]:
    """Return all pools sorted by name, or the one named if it exists."""
    names = sorted({**state.pools.by_name, **dict.fromkeys(state.fleet.pool_names())})
    names = [each for each in names if name in ("", each)]
    sizes = compute_pool_sizes(state, names)
    return [_view(state, each, sizes.get(each)) for each in names]


def misplaced(state: State, node_ids: tuple[str, ...]) -> list[Misplaced]:
    """Return the allocations that these nodes' and providers' pools exclude."""
    found = []
    get = state.allocations.get
    for node_id in work.counted(node_ids, 5):
        supplier = state.fleet.row(node_id)
        eviction = state.pools.evictions.get(node_id)
        for allocation_id in misplaced_ids(state, supplier) if supplier >= 0 else ():
            row = state.allocations.row(allocation_id)
            status, deadline_ms = (WAITING, eviction.deadline_ms) if eviction else (KEPT, 0)
            if get(row, "preempt_ms"):
                status = PREEMPTING
                deadline_ms = get(row, "preempt_ms")
            elif get(row, "replacement"):
                status = MIGRATING
                deadline_ms = get(row, "migrate_ms")
            agent_id = state.strings.text(get(row, "agent"))
            found.append(Misplaced(allocation_id, agent_id, node_id, status, deadline_ms))
    return found


def _rows(state: State, name: str) -> list[int]:
    work.spend(len(state.fleet.members(name)))
    return sorted(state.fleet.members(name), key=state.fleet.serials.__getitem__)


def _view(state: State, name: str, size: PoolSize | None) -> PoolView:
    fleet = state.fleet
    rows = _rows(state, name)
    work.spend(100)
    definition = state.pools.by_name.get(name, PoolSet(name, 0))
    view = PoolView(
        definition,
        tuple(fleet.ids[row] for row in rows if fleet.is_node[row]),
        tuple(fleet.ids[row] for row in rows if not fleet.is_node[row]),
        usage_by_kind(state, rows),
        size,
        tuple(state.pools.managed_in(name)),
    )
    if size is None:
        return view
    is_due = is_scaling_due(state, definition, size)
    retry_ms = state.pools.retry_ms(definition)
    is_waited_for = state.queue.requests or state.reservations.at_risk
    if is_waited_for and not state.pools.orders_allowed(definition, state.now_ms):
        # The failed order is still wanted, so a backoff must not silence alerts on the shortfall.
        size = replace(size, desired=min(max(size.desired, size.ready + 1), definition.max_nodes))
    return replace(
        view,
        size=size,
        is_scaling_due=is_due,
        notes=tuple(growth_limits(state, definition).values()),
        retry_ms=retry_ms if retry_ms > state.now_ms else 0,
    )
