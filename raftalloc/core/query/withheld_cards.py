"""Name the withheld GPUs and the processes that fill them, and advise on them."""

from collections.abc import Iterator
from dataclasses import replace
from itertools import chain, islice
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.fleet.cards import WithheldCard
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.records import FREE, WITHHELD, Blocker, Change
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.model.scheduling.saved_request import decode_saved_request
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.devices import split_gpu
from raftalloc.core.placement.own_cards import own_units
from raftalloc.core.placement.topology import eligible_nodes
from raftalloc.core.preemption.kept_cards import keeping_rows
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
    """Name the cards that a request could use if the process of a lost grant did not keep them."""
    fleet = state.fleet
    if not fleet.card_watches:
        return ()
    usable = np.zeros(fleet.device_free.shape, np.bool_)
    for _, _, demand in request_options(state, queued):
        for role, _ in demand.by_role(1) if isinstance(demand, Demand) else ():
            if role.gpu:
                usable |= eligible_nodes(state, role)[:, None] & fleet.model_mask(*role.cards)
    for cell in own_units(state, queued.terms):
        usable[cell] = False
    return name_kept_cards(state, usable, view, CARDS_NAMED_MAX) if usable.any() else ()


def name_kept_cards(
    state: State, among: Mask, view: TenantView | None, named_max: int
) -> tuple[Blocker, ...]:
    """Describe the withheld and regained cards in a `(rows, devices)` mask. Count those beyond `named_max`."""
    ids = state.fleet.ids
    found = (
        Blocker(CARD_WITHHELD, ids[row], GPU, units, 0, message=message)
        for row, device, units, message in chain(_withheld(state, view), _regained(state, view))
        if among[row, device] and (view is None or view.sees_node(ids[row]))
    )
    blockers = list(islice(found, named_max))
    if more := sum(1 for _ in found):
        message = f"{more} more of the suitable GPUs are withheld"
        blockers.append(Blocker(CARD_WITHHELD, "", "", more, 0, message=message))
    return tuple(blockers)


def _withheld(state: State, view: TenantView | None) -> Iterator[tuple[int, int, int, str]]:
    """Yield the fleet row, the device, the units and a description of each withheld card."""
    for row, index, card in list_withheld(state):
        process = card.process if card.process and sees_processes(view) else "its former holder"
        name = f"GPU {index} of node {state.fleet.ids[row]}"
        yield row, card.device, card.units, f"{name} is withheld until {process} has left it"


def _regained(state: State, view: TenantView | None) -> Iterator[tuple[int, int, int, str]]:
    """Yield the same for the cards that returned to a process which had not left them."""
    get = state.allocations.get
    rows = work.counted(keeping_rows(state).tolist(), 20)
    for row in sorted(rows, key=lambda each: get(each, "id")):
        node = state.fleet.registered[get(row, "node")]
        assert node is not None, "an allocation's node is not registered"
        holder = "its former holder"
        if sees_processes(view):
            process = decode_saved_request(state.strings.text(get(row, "wish"))).process
            holder = f"{process or 'the process'} of agent {state.strings.text(get(row, 'agent'))}"
        devices = state.allocations.devices(row)
        for device, card in zip(devices, identify_cards(node, devices), strict=True):
            name = f"GPU {card.number} of node {node.node_id}"
            message = f"{name} went back to {holder}, which had not left it"
            yield get(row, "node"), device, get(row, "device_amount"), message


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
