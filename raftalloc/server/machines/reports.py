"""Decide how much of a discovery report takes effect.

A program may see only a part of its machine, so it changes nothing that `--register` or an agent has
offered, and removes nothing that another running program has. No report takes a card from another
node, or from an allocation.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.machine_identity import BOOT_ID, HOSTNAME
from raftalloc.core.model.fleet import node_layers
from raftalloc.core.model.fleet.node_layers import (
    AGENT,
    KUBERNETES,
    PROGRAM,
    STATIC,
    Layers,
    to_pairs,
)
from raftalloc.core.model.resources.card_identity import UUIDS_PREFIX
from raftalloc.server.machines.cards import arrange, read_cards, with_cards
from raftalloc.server.machines.duplicates import is_from_program, other_nodes, reported_node

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.core.model.commands import MergeNode
    from raftalloc.core.state.fleet.inventory import Fleet
    from raftalloc.server.machines.cards import Card

_HOSTNAME: Final = f"attributes.{HOSTNAME}"
_IDENTITY_KEYS: Final = (f"attributes.{UUIDS_PREFIX}", f"attributes.{BOOT_ID}")


def fit_report(fleet: Fleet, command: MergeNode, *, embedded: bool) -> tuple[MergeNode, list[str]]:
    """Return the command to propose, and notes on the cards that differ from the report."""
    existing = fleet.find(command.node_id)
    layers = node_layers.read_layers(existing) if existing else Layers()
    if layers.source == KUBERNETES:
        return command, []
    # An embedded replica has one program, so any earlier report is that of a past run.
    is_shared = is_from_program(command) and bool(layers.discovered) and not embedded
    if is_shared and (layers.source != PROGRAM or STATIC in layers.options):
        return replace(command, discovered=to_pairs(layers.discovered), previous=()), []
    report = dict(command.discovered)
    only_adds = (
        is_shared
        and not fleet.is_lost(fleet.row(command.node_id))
        and dict(command.previous) != layers.discovered
    )
    cards, notes = _choose_cards(fleet, command, layers, only_adds=only_adds)
    if only_adds:
        report = _widen(layers.discovered, report)
    if cards != _cards_of(report):
        report = with_cards(report, cards)
    return _refresh_identity(replace(command, discovered=to_pairs(report)), layers), notes


def _cards_of(layer: Mapping[str, str]) -> list[Card]:
    return read_cards(node_layers.build_node("", layer, provider=False))


def _choose_cards(
    fleet: Fleet, command: MergeNode, layers: Layers, *, only_adds: bool
) -> tuple[list[Card], list[str]]:
    cards = _cards_of(dict(command.discovered))
    notes = []
    machine = dict(reported_node(command).attributes)
    for other in other_nodes(fleet, command.node_id, machine) if cards else ():
        offered = read_cards(other)
        if taken := [card for card in cards if card.identity.uuid and card.is_among(offered)]:
            cards = [card for card in cards if card not in taken]
            notes.append(f"GPU {_numbers(taken)} is left out, as node {other.node_id} offers it")
    existing = fleet.find(command.node_id)
    if existing is None:
        return cards, notes
    declared = read_cards(existing)
    old = declared + _cards_of(layers.discovered)[len(declared) :]
    # An operator's list of devices outlasts the report, and each needs a card of its own.
    is_too_short = node_layers.DEVICES in layers.settings and len(cards) < len(declared)
    if is_too_short and not (cards or _cards_of(layers.discovered)):
        return [], notes
    if only_adds or is_too_short:
        return arrange(old, cards, range(len(old))), notes
    arranged = arrange(old, cards, fleet.allocated_devices(command.node_id))
    if missing := [card for card in arranged if card not in cards]:
        notes.append(
            f"node {command.node_id} keeps GPU {_numbers(missing)}, which is no longer reported, "
            "while its GPUs are allocated; register it again after that work ends"
        )
    return arranged, notes


def _numbers(cards: list[Card]) -> str:
    return ",".join(card.identity.number for card in cards)


def _widen(old: Mapping[str, str], report: Mapping[str, str]) -> dict[str, str]:
    """Return the old report with the larger of each capacity."""
    return dict(old) | {
        key: max(value, old.get(key, "0"), key=int)
        for key, value in report.items()
        if key.startswith("capacity.")
    }


def _refresh_identity(command: MergeNode, layers: Layers) -> MergeNode:
    """Update the values that inferred layers, as under rules 1 and 2, mistake for overrides."""
    report = dict(command.discovered)
    if not layers.source and _HOSTNAME in layers.discovered and f"attributes.{BOOT_ID}" in report:
        previous = dict(command.previous or report) | {_HOSTNAME: layers.discovered[_HOSTNAME]}
        if previous[_HOSTNAME] == command.node_id:  # Any other may be an operator's choice.
            command = replace(command, previous=to_pairs(previous))
    replaces_cards = command.source == AGENT or layers.source == PROGRAM
    if not replaces_cards:
        return command
    fresh = {key: report.get(key, "") for key in layers.options if key.startswith(_IDENTITY_KEYS)}
    return replace(command, values=to_pairs(fresh | dict(command.values)))
