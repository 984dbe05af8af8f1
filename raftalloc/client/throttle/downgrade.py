"""Request tokens from a server of release 0.2.0, which rejects the fields that were added since."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.api.v1.throttle_pb2 import DrawRequest

RETRY_S: Final = 60.0
"""How long to leave the fields out before checking whether the server has been upgraded."""


def downgrade(request: DrawRequest) -> None:
    """Clear the newer fields that a limiter sends without being asked to."""
    request.sleep = False
    request.timeout_ms = 0
    request.caller.model = ""
    request.ClearField("prepaid")
    request.ClearField("billing")
    request.ClearField("running")
    request.feedback.ClearField("scope")
    request.feedback.ClearField("remaining")
    request.feedback.ClearField("remaining_age_ms")
