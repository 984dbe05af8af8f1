"""The differences between a set-up file and a cluster."""

from dataclasses import dataclass
from typing import Any


@dataclass(frozen=True, slots=True)
class ConfigChange:
    """A change to one object of the set-up.

    Attributes:
        action: "create", "update" or "delete".
        section: The kind of object, such as "nodes" or "quotas".
        name: The object; empty for a section with only one, such as "queue".
        settings: The old and new value of each setting that changes. None means unset.
    """

    action: str
    section: str
    name: str
    settings: dict[str, tuple[Any, Any]]

    @property
    def title(self) -> str:
        """The action and object, such as "update nodes.gpu-1"."""
        return f"{self.action} {self.section}" + (f".{self.name}" if self.name else "")

    def details(self) -> list[str]:
        """Describe each changed setting, such as "cpu: 8 -> 16"."""
        lines = []
        for key, (old, new) in self.settings.items():
            text = _show(old if new is None else new)
            if self.action == "update":
                text = f"{text} (removed)" if new is None else f"{_show(old)} -> {text}"
            lines.append(f"{key}: {text}")
        return lines

    def __str__(self) -> str:
        return f"{self.title} ({'; '.join(self.details())})" if self.settings else self.title


def _show(value: object) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(_show, value))}]"
    if isinstance(value, bool):
        return str(value).lower()
    return "unset" if value is None else str(value) or '""'
