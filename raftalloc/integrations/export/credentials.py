"""Keep the password in a connection string out of messages."""

import re
from typing import TYPE_CHECKING, Final

from raftalloc.errors import InvalidRequest

if TYPE_CHECKING:
    from collections.abc import Iterable

PASSWORD_SETTING: Final = re.compile(r"(?:password|pwd)\s*=", re.IGNORECASE)
_UNSAFE_TAIL: Final = re.compile(
    rf"(?:://|:\S*@|{PASSWORD_SETTING.pattern}|(?<=argument\(s\) )\().*", re.IGNORECASE | re.DOTALL
)


def check_url(field: str, url: str) -> None:
    """Reject a URL in which a parser would take part of the password for a host, port or path.

    Connection errors quote those parts.
    """
    credentials, _, _ = url.partition("://")[2].rpartition("@")
    if re.search(r"[@/?#]", credentials) or not url.isprintable():
        remedy = "percent-encode them: @ as %40, / as %2F, ? as %3F and # as %23"
        raise InvalidRequest(field, "has special characters in its user name or password", remedy)


def redact(message: str, passwords: Iterable[str]) -> str:
    """Return a driver's message on one line, with the passwords masked."""
    for password in filter(None, passwords):
        message = re.sub(rf"(?<!\w){re.escape(password)}(?!\w)", "***", message)
    return " ".join(message.split())


def redact_arguments(message: str) -> str:
    """Cut a message that quotes a command line at the first place where a password can start."""
    return _UNSAFE_TAIL.sub("...", message)
