"""Refuse to rewrite settings that a newer server has and this client does not know.

Several changes read an object, modify it and replace it. Sending its unknown fields back would fail
on an older replica, and dropping them would silently reset those settings.
"""

from google.protobuf.message import Message

from raftalloc.api.unparsed import has_unknown_fields
from raftalloc.errors import InvalidRequest


def require_known_settings(subject: str, settings: Message) -> None:
    """Raise InvalidRequest if `settings`, as read from the cluster, has an unknown field."""
    if has_unknown_fields(settings):
        problem = "has settings from a newer release, which this change would lose"
        raise InvalidRequest(subject, problem, "upgrade this client")
