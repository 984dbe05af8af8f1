"""The agent IDs that clients choose when the user names none. Independent jobs share them."""

from typing import Final

CLI_AGENT: Final = "cli"
"""An invited user's ID adds `-PRINCIPAL`."""
PYTHON_AGENT: Final = "python"
"""A script's ID adds `-PROGRAM`."""
HTTP_SUFFIX: Final = "-http"
"""It follows the principal, whose name can then select the quota."""
PROGRAM_LABEL: Final = "run.program"
"""It marks a job of `raftalloc run`, whatever its agent ID."""


def is_default_agent(agent_id: str) -> bool:
    """Return whether an ID has the form of a default. A request does not say who chose its ID."""
    return agent_id.partition("-")[0] in (CLI_AGENT, PYTHON_AGENT) or agent_id.endswith(HTTP_SUFFIX)
