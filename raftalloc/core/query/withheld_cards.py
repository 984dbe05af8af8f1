"""Name the withheld GPUs and the processes that fill them, and advise on them."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import islice
from typing import Final

from raftalloc.core import work
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.model.events import Queued
from raftalloc.core.model.fleet.cards import WithheldCard
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.records import FREE, WITHHELD, Blocker, Change
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import split_gpu
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.scheduler.feasibility import request_options
from raftalloc.core.state.root import State

CARD_WITHHELD: Final = "CARD_WITHHELD"
CARDS_NAMED_MAX: Final = 8


def list_withheld(state: State) -> Iterator[tuple[int, str, WithheldCard]]:
    """Yield the fleet row, the index in nvidia-smi and the record of each card, in order of node ID."""
    fleet = state.fleet
    watches = work.counted(fleet.card_watches.values(), 1)
    for node_id in sorted(watch.node_id for watch in watches if watch.withheld):
        row, node = fleet.row(node_id), fleet.find(node_id)
        assert node is not None, "a watched node is not registered"
        names = identify_cards(node)
        for card in work.counted(fleet.withheld_cards(row), 5):
            yield row, names[card.device].number, card


def sees_processes(view: TenantView | None) -> bool:
    """Return whether a caller may learn of processes, which can belong to any tenant."""
    return view is None or view.scope.is_cluster_wide


def withheld_blockers(state: State, queued: Queued, view: TenantView | None) -> tuple[Blocker, ...]:
    """Name the withheld cards that a request could use, and count those beyond `CARDS_NAMED_MAX`."""
    withheld = list(list_withheld(state))
    if not withheld:
        return ()
    fleet = state.fleet
    masks = [
        eligible_nodes(state, role)[:, None] & fleet.model_mask(*role.cards)
        for _, _, demand in request_options(state, queued)
        if isinstance(demand, Demand)
        for role, _ in demand.by_role(1)
        if role.gpu
    ]
    usable = (
        (fleet.ids[row], index, card)
        for row, index, card in withheld
        if any(mask[row, card.device] for mask in masks)
        and (view is None or view.sees_node(fleet.ids[row]))
    )
    blockers = []
    for node_id, index, card in islice(usable, CARDS_NAMED_MAX):
        process = card.process if card.process and sees_processes(view) else "its former holder"
        message = f"GPU {index} of node {node_id} is withheld until {process} has left it"
        blockers.append(Blocker(CARD_WITHHELD, node_id, GPU, card.units, 0, message=message))
    if more := sum(1 for _ in usable):
        message = f"{more} more of the suitable GPUs are withheld"
        blockers.append(Blocker(CARD_WITHHELD, "", "", more, 0, message=message))
    return tuple(blockers)


def split_release(state: State, demand: Demand, change: Change) -> list[Change]:
    """Split the advice to free one member's GPUs into releases and the withheld units that it needs."""
    fleet = state.fleet
    row = fleet.row(change.subject)
    if (change.what, change.kind) != (FREE, GPU) or not fleet.withheld_cards(row):
        return [change]
    per_device, count = split_gpu(demand.gpu)
    needs = []
    for device in fleet.model_mask(*demand.cards)[row].nonzero()[0].tolist():
        withheld = fleet.withheld_units(row, device)
        returned = withheld if per_device > DEVICE_UNITS - withheld else 0
        missing = per_device - fleet.device_free.item(row, device)
        needs.append((returned, max(missing - returned, 0)))
    returned, released = map(sum, zip(*sorted(needs)[:count], strict=True))
    parts = replace(change, amount=released), replace(change, amount=returned, rule=WITHHELD)
    return [each for each in parts if each.amount]
