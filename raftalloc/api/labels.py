"""The allocation labels that both client and server read."""

from typing import Final

PROJECT_LABEL: Final = "mcp.project"
"""The directory that a coding agent works in, which its ID does not show."""
