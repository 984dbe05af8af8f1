"""Keep one machine, or one card, from being offered by two nodes."""

from typing import TYPE_CHECKING

from raftalloc.api.machine_identity import (
    BOOT_ID,
    HOSTNAME,
    card_uuids,
    has_same,
    is_same_machine,
    shares_hardware,
)
from raftalloc.core import work
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.resources.card_identity import identify_cards, read_uuids
from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.core.model.commands import MergeNode
    from raftalloc.core.model.events import NodeRegistered
    from raftalloc.core.state.fleet.inventory import Fleet


def reported_node(command: MergeNode) -> NodeRegistered:
    """Return the node that a report and its options describe by themselves."""
    values = dict(command.discovered + command.values)
    return node_layers.build_node(command.node_id, values, provider=False)


def is_from_program(command: MergeNode) -> bool:
    """Tell `start_resource_tracking` from `--register`, which has the same rank but is static."""
    return command.source == node_layers.PROGRAM and node_layers.STATIC not in dict(command.values)


def is_program_on_node(fleet: Fleet, command: MergeNode) -> bool:
    """Return whether a report comes from a program on the hardware of its registered node."""
    machine = dict(reported_node(command).attributes)
    node = fleet.attributes(fleet.row(command.node_id))
    return is_from_program(command) and BOOT_ID in machine and shares_hardware(machine, node)


def other_nodes(fleet: Fleet, node_id: str, machine: Mapping[str, str]) -> list[NodeRegistered]:
    """Return the machine's nodes other than `node_id`, oldest first."""
    uuids = card_uuids(machine)
    if not (uuids or HOSTNAME in machine):
        return []
    rows = []
    for row in work.counted(range(len(fleet.ids)), 2):
        other = fleet.attributes(row)
        is_candidate = (
            other.get(HOSTNAME) == machine.get(HOSTNAME, "")
            or other.get(BOOT_ID) == machine.get(BOOT_ID, "")
            or (uuids and not uuids.isdisjoint(read_uuids(other)))
        )
        if is_candidate and is_same_machine(machine, other):
            rows.append(row)
    nodes = (fleet.registered[row] for row in sorted(rows, key=fleet.serials.__getitem__))
    return [node for node in nodes if node and not node.provider and node.node_id != node_id]


def choose_node_id(fleet: Fleet, command: MergeNode) -> str:
    """Return the node that a report belongs to. Raises InvalidRequest for a second whole machine."""
    machine = dict(reported_node(command).attributes)
    # A plain gRPC client may report no boot ID, and would send its heartbeats for the ID that it chose.
    if fleet.find(command.node_id) or BOOT_ID not in machine:
        return command.node_id
    for node in other_nodes(fleet, command.node_id, machine):
        other = dict(node.attributes)
        if command.node_id != machine.get(HOSTNAME):
            if not would_repeat(fleet, command, node):
                continue
            if is_from_program(command):
                return node.node_id
            raise InvalidRequest(
                "node_id",
                f"node {node.node_id} already offers this machine",
                f"pass --node-id {node.node_id}, or first run `raftalloc node remove {node.node_id}`",
            )
        # One card in common is not enough: it may have been moved to another machine.
        if (
            is_from_program(command)
            or has_same(BOOT_ID, machine, other)
            or has_same(HOSTNAME, machine, other)
            or card_uuids(other) <= card_uuids(machine)
        ):
            return node.node_id
    return command.node_id


def would_repeat(fleet: Fleet, command: MergeNode, node: NodeRegistered) -> bool:
    """Return whether a report with its own node ID offers the same resources as one of `other_nodes`."""
    machine = dict(reported_node(command).attributes)
    other = dict(node.attributes)
    if is_from_program(command):
        # Heartbeats from another boot come from a clone, which shares only the host name.
        is_running = not (node.static or fleet.is_lost(fleet.row(node.node_id)))
        return shares_hardware(machine, other) or not (is_running and BOOT_ID in other)
    if any(key.startswith("capacity.") for key, _ in command.values):
        return False  # Agents may divide a machine.
    is_whole_machine = has_same(BOOT_ID, machine, other) and node.node_id == other.get(HOSTNAME)
    return is_whole_machine or bool(card_uuids(machine) & card_uuids(other))


def check_cards_offered_once(fleet: Fleet, node: NodeRegistered) -> None:
    """Raise InvalidRequest if a registration adds a device for a card that discovery has offered."""
    existing = fleet.find(node.node_id)
    cards = identify_cards(node)
    attributes = dict(node.attributes)
    is_unchanged = (
        existing is not None
        and cards == identify_cards(existing)[: len(cards)]
        and attributes.get(HOSTNAME) == dict(existing.attributes).get(HOSTNAME)
    )
    if is_unchanged or not cards:
        return
    offered = [
        (other.node_id, card)
        for other in other_nodes(fleet, node.node_id, attributes)
        for card in identify_cards(other)
    ]
    for card in cards:
        for node_id, other_card in work.counted(offered, 1):
            if other_card.uuid and other_card.matches(card):
                raise InvalidRequest(
                    "devices",
                    f"node {node_id} already offers GPU {card.number} of this machine",
                    "offer fewer GPUs, or name other cards in the attribute gpu.indices",
                )
        offered.append((node.node_id, card))
