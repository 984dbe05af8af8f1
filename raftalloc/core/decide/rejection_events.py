"""Record a rejection as an event."""

from raftalloc.core.model.commands import Command
from raftalloc.core.model.events import Refused
from raftalloc.core.model.rejections import Rejection
from raftalloc.core.model.throttling.throttle import AcquirePermit, DrawRate


def build_refused_event(command: Command, rejection: Rejection) -> Refused:
    """Build the event. Not every command has an agent, so the names are looked up by attribute."""
    owner: object = command
    if rejection.blocker and isinstance(command, (DrawRate, AcquirePermit)):
        owner = command.caller
    return Refused(
        rejection.code,
        rejection.field,
        rejection.subject,
        rejection.numbers,
        getattr(owner, "agent_id", ""),
        getattr(owner, "workflow_id", ""),
        rejection.blocker,
        getattr(owner, "agent_type", "") if rejection.blocker else "",
    )
