"""Fail on any access to a half-applied state from outside the gate.

`Engine.state` guards only itself, so a reference taken earlier gets past it. While an entry is
paused, the state and its tables therefore take on subclasses whose attributes cannot be used.
"""

import sys
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from raftalloc.service.fsm.gate import Gate
from tools.simulation.oracles.violation import Violation

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftalloc.service.fsm.engine import Engine

_SAFE_READERS: Final = (
    "Engine.now_ms",
    "Engine.rules_version",
    "Engine.paused_entries",
    "Engine.revoked_certificates",
)
"""The methods that are documented as safe outside the gate."""


class GuardedGate(Gate):
    """A gate that locks the state of `engine` during each pause of an entry."""

    engine: Engine
    _locked: tuple[tuple[object, type], ...] = ()

    def _advance(self, function: Callable[[], object] | None = None) -> Any:
        for part, original in self._locked:
            object.__setattr__(part, "__class__", original)
        self._locked = ()
        result = super()._advance(function)
        if self.is_paused and self.engine._index_before_entry is not None:
            state = self.engine._state
            self._locked = tuple(
                (part, type(part))
                for part in (state, *vars(state).values())
                if type(part).__module__.startswith("raftalloc.core.state.")
            )
            for part, original in self._locked:
                object.__setattr__(part, "__class__", _locked_class(original))
        return result


@cache
def _locked_class(original: type) -> type:
    def access(self: object, name: str, *_value: object) -> Any:
        caller = sys._getframe(1).f_code.co_qualname
        if caller in _SAFE_READERS or name == "__class__":
            return object.__getattribute__(self, name)
        detail = f"{caller} used {original.__name__}.{name} while an entry was half applied"
        raise Violation("paused-state", detail)

    members = {"__slots__": (), "__getattribute__": access, "__setattr__": access}
    return type(original.__name__, (original,), members)
