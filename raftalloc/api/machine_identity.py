"""Decide from their attributes whether two reports or nodes describe one machine."""

from typing import TYPE_CHECKING, Final

from raftalloc.core.model.resources.card_identity import read_uuids

if TYPE_CHECKING:
    from collections.abc import Mapping

HOSTNAME: Final = "hostname"
BOOT_ID: Final = "boot_id"


def card_uuids(attributes: Mapping[str, str]) -> set[str]:
    return set(read_uuids(attributes)) - {""}


def has_same(key: str, first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    return bool(first.get(key)) and first[key] == second.get(key)


def shares_hardware(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Return whether more than a host name, which cloned images share, shows a single machine."""
    return has_same(BOOT_ID, first, second) or bool(card_uuids(first) & card_uuids(second))


def is_same_machine(first: Mapping[str, str], second: Mapping[str, str]) -> bool:
    """Return whether the hardware matches, or else the host name unless the cards contradict it."""
    if shares_hardware(first, second):
        return True
    return has_same(HOSTNAME, first, second) and not (card_uuids(first) and card_uuids(second))
