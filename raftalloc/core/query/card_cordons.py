"""Name the cordoned GPUs, and say what an uncordon has left out of service."""

import shlex
from collections.abc import Iterator
from itertools import islice
from typing import Final

import numpy as np

from raftalloc.core import work
from raftalloc.core.access.tenant_view import TenantView
from raftalloc.core.columnar.columns import Mask
from raftalloc.core.model.events import Queued
from raftalloc.core.model.quantities import DEVICE_UNITS, GPU
from raftalloc.core.model.records import Blocker
from raftalloc.core.model.resources.card_identity import identify_cards
from raftalloc.core.placement.demand import Demand
from raftalloc.core.placement.filters import matching_nodes
from raftalloc.core.query.withheld_cards import CARDS_NAMED_MAX
from raftalloc.core.scheduler.feasibility import request_options
from raftalloc.core.state.root import State

CARD_CORDONED: Final = "CARD_CORDONED"


def list_cordoned(state: State) -> Iterator[tuple[int, int, str]]:
    """Yield the fleet row, the device and the index in nvidia-smi of each card, in order of node ID."""
    fleet = state.fleet
    for row in work.counted(sorted(fleet.card_cordons, key=fleet.ids.__getitem__), 10):
        node = fleet.registered[row]
        assert node is not None, "a node with cordons is not registered"
        devices = fleet.cordoned_devices(row)
        for device, card in zip(devices, identify_cards(node, devices), strict=True):
            yield row, device, card.number


def cordon_blockers(state: State, queued: Queued, view: TenantView | None) -> tuple[Blocker, ...]:
    """Name the cordoned cards that a request could use."""
    fleet = state.fleet
    if not fleet.card_cordons:
        return ()
    usable = np.zeros(fleet.device_free.shape, np.bool_)
    for _, _, demand in request_options(state, queued):
        for role, _ in demand.by_role(1) if isinstance(demand, Demand) else ():
            if role.gpu:
                usable |= matching_nodes(state, role)[:, None] & fleet.installed_mask(*role.cards)
    return name_cordoned_cards(state, usable, view, CARDS_NAMED_MAX)


def name_cordoned_cards(
    state: State, among: Mask, view: TenantView | None, named_max: int
) -> tuple[Blocker, ...]:
    """Describe the cordoned cards in a `(rows, devices)` mask. Count those beyond `named_max`."""
    ids = state.fleet.ids
    found = (
        (ids[row], number)
        for row, device, number in list_cordoned(state)
        if among[row, device] and (view is None or view.sees_node(ids[row]))
    )
    blockers = []
    for node_id, number in islice(found, named_max):
        message = f"GPU {number} of node {node_id} is cordoned"
        blockers.append(Blocker(CARD_CORDONED, node_id, GPU, DEVICE_UNITS, 0, message=message))
    if more := sum(1 for _ in found):
        message = f"{more} more of the suitable GPUs are cordoned"
        blockers.append(Blocker(CARD_CORDONED, "", "", more, 0, message=message))
    return tuple(blockers)


def notes_after_uncordon(state: State, node_id: str, number: str, withheld: int) -> list[str]:
    """Say which cards stay out of service or, if card `number` has returned, what still concerns it.

    `withheld` is the units that were withheld on that card.
    """
    fleet = state.fleet
    row, node = fleet.row(node_id), fleet.find(node_id)
    if node is None:
        return []
    numbers = [card.number for card in identify_cards(node)]
    command = f"raftalloc node uncordon {shlex.quote(node_id)}"
    if not number:
        return [
            f"GPU {numbers[device]} stays out of service; "
            f"`{command} --gpu {shlex.quote(numbers[device])}` returns it"
            for device in fleet.closed_devices(row)
        ]
    if number not in numbers:
        return []
    device = numbers.index(number)
    notes = []
    if withheld or device in fleet.load_reports.busy_devices.get(row, ()):
        user = "its former holder" if withheld else "a process without an allocation"
        notes.append(
            f"GPU {number} was still in use by {user} at the last report, "
            "so new work may run out of memory"
        )
    if fleet.device_used.item(row, device):
        notes.append(f"GPU {number} is still in use by an allocation")
    if not fleet.is_ready[row]:
        notes.append(f"node {node_id} is not ready, so it takes no new work")
    return notes
