"""Choose, by the rules version, how a draw treats its unreserved kinds and its window."""

from collections.abc import Container
from typing import Protocol

from raftalloc.core.model.events import Queued
from raftalloc.core.scheduler.reservations.draws import ordinary, rules4
from raftalloc.core.state.root import State


class DrawRules(Protocol):
    """The interface of `rules4` and of `ordinary`, which documents it."""

    HAS_FLEET_PARTS: bool
    FOLLOWS_WINDOWS: bool

    def needs_fleet(self, state: State, queued: Queued, /) -> bool: ...
    def drawn_kinds(self, state: State, reserved: Container[str], /) -> Container[str]: ...
    def has_claim(self, state: State, queued: Queued, /) -> bool: ...
    def unreserved_end_ms(self, state: State, row: int, /) -> int: ...


def of(state: State) -> DrawRules:
    if state.rules.ordinary_draws:
        return ordinary
    return rules4
