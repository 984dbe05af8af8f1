"""The agent IDs and types that apply when the user names none. Independent jobs share a default ID."""

from __future__ import annotations

import re
from typing import Final

CLI_AGENT: Final = "cli"
"""An invited user's ID adds `-PRINCIPAL`."""
PYTHON_AGENT: Final = "python"
"""A script's ID adds `-PROGRAM`."""
_NUMBERED: Final = re.compile(r"(.+)_[0-9]+")


def is_default_agent(agent_id: str) -> bool:
    """Return whether an ID has the form of a default. A request does not say who chose its ID."""
    return agent_id.partition("-")[0] in (CLI_AGENT, PYTHON_AGENT)


def infer_agent_type(agent_id: str) -> str:
    """Derive the default agent type by removing a trailing `_<digits>` from the id."""
    match = _NUMBERED.fullmatch(agent_id)
    return match[1] if match else agent_id
