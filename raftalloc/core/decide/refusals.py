"""Record a rejection as an event."""

from __future__ import annotations

from raftalloc.core.model.commands import Command
from raftalloc.core.model.events import Refused
from raftalloc.core.model.rejections import Rejection


def build_refused_event(command: Command, rejection: Rejection) -> Refused:
    return Refused(
        rejection.code,
        rejection.field,
        rejection.subject,
        rejection.numbers,
        getattr(command, "agent_id", ""),
        getattr(command, "workflow_id", ""),
        rejection.blocker,
        getattr(command, "agent_type", "") if rejection.blocker else "",
    )
