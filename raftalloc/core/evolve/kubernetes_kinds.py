"""Record which kinds come from Kubernetes and so are in no sum, under the rule `complete_sums`."""

from raftalloc.core import work
from raftalloc.core.evolve import invalidation, subtypes
from raftalloc.core.evolve.model_usage import recharging_derived
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.resources.sum_kinds import kubernetes_kinds
from raftalloc.core.state.root import State


def start_recording(state: State) -> None:
    """Keep outside the sums only what the present nodes and pool templates show to be Kubernetes kinds."""
    offers = [node.capacity for node in state.fleet.registered if node]
    offers += [pool.capacity for pool in state.pools.by_name.values()]
    found = (kind for each in work.counted(offers, 3) for kind in kubernetes_kinds(dict(each)))
    _exclude_from_sums(state, list(dict.fromkeys(found)))


def on_offered(state: State, capacity: Vector) -> None:
    """Record the Kubernetes kinds of a node or pool template. They stay recorded when it is removed."""
    known = state.kinds.from_kubernetes
    if known is None:
        return
    if new := [kind for kind in kubernetes_kinds(dict(capacity)) if kind not in known]:
        _exclude_from_sums(state, known + new)


def _exclude_from_sums(state: State, kinds: list[str]) -> None:
    if state.kinds.sums:
        booked = list(state.reservations.by_id.values())
        with recharging_derived(state, state.allocations.live_rows(), booked):
            state.kinds.set_kubernetes_kinds(kinds)
        invalidation.on_demands_changed(state)  # Compiled demands have the old sums.
    else:
        state.kinds.set_kubernetes_kinds(kinds)
    subtypes.on_kinds_changed(state)
