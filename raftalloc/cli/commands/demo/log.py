"""Parsed events and violation records for the demo's checks."""

import json
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1.events_pb2 import Event


@dataclass(frozen=True, slots=True)
class ParsedEvent:
    """An API event, with `detail_json` parsed into `detail`."""

    index: int
    sequence: int
    type: str
    detail: Mapping[str, object]

    def get_str(self, name: str) -> str:
        """Return a string field."""
        value = self.detail[name]
        assert isinstance(value, str), f"{self.type}.{name} is {value!r}"
        return value

    def get_int(self, name: str) -> int:
        """Return an integer field."""
        value = self.detail[name]
        assert isinstance(value, int), f"{self.type}.{name} is {value!r}"
        return value

    def get_amounts(self, name: str) -> dict[str, int]:
        """Return a field of amounts by resource kind or device number, sorted by key."""
        value = self.detail[name]
        assert isinstance(value, dict), f"{self.type}.{name} is {value!r}"
        return {str(key): int(value[key]) for key in sorted(value)}

    def get_strings(self, name: str) -> list[str]:
        """Return a string list field."""
        value = self.detail[name]
        assert isinstance(value, list), f"{self.type}.{name} is {value!r}"
        return [str(item) for item in value]


Log = tuple[ParsedEvent, ...]
"""All events of one replica, in the order received."""


@dataclass(frozen=True, slots=True)
class Violation:
    """A failed check. `index` is the log entry involved, or 0 if there is none."""

    check: str
    replica: str
    index: int
    message: str


def parse_event(event: Event) -> ParsedEvent:
    """Parse an API event's details."""
    return ParsedEvent(event.index, event.sequence, event.type, json.loads(event.detail_json))
