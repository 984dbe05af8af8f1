"""Derive an agent type from an agent ID alone, before any quota is considered."""

import re
from typing import Final

_NUMBERED: Final = re.compile(r"(.+)_[0-9]+")


def infer_agent_type(agent_id: str) -> str:
    """Derive the default agent type by removing a trailing `_<digits>` from the id."""
    match = _NUMBERED.fullmatch(agent_id)
    return match[1] if match else agent_id
