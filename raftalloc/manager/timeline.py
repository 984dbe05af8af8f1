"""The result of `ResourceManager.get_timeline`."""

import json
from collections.abc import Mapping
from dataclasses import dataclass
from datetime import datetime
from typing import Any

from raftalloc.api.v1 import events_pb2
from raftalloc.values.times import to_datetime


@dataclass(frozen=True, slots=True)
class TimelineEvent:
    """One step in the life of a request or allocation.

    Attributes:
        type: The event type, such as Queued, Granted, Refused, Preempting or Ended.
        subject: ID of the request or allocation; 0 for a rejection.
        index: Log index of the event.
        detail: All fields of the event as recorded, in base units such as millicores.
    """

    at: datetime | None
    type: str
    subject: int
    agent_id: str
    workflow_id: str
    node_id: str
    index: int
    detail: Mapping[str, Any]

    @classmethod
    def of(cls, event: events_pb2.Event) -> TimelineEvent:
        """Convert from the protobuf message."""
        # Imported here, so that clients start without loading the event model.
        from raftalloc.core.model.event_enums import with_enum_names

        return cls(
            at=to_datetime(event.at_ms),
            type=event.type,
            subject=event.subject,
            agent_id=event.agent_id,
            workflow_id=event.workflow_id,
            node_id=event.node_id,
            index=event.index,
            detail=with_enum_names(event.type, json.loads(event.detail_json)),
        )


class Timeline(list[TimelineEvent]):
    """A list of events, oldest first, that also states what it covers.

    Attributes:
        complete_from: Events up to this time may have expired or been cut off; None if none has.
        truncated: Whether the limit cut off older events.
    """

    complete_from: datetime | None = None
    truncated: bool = False
