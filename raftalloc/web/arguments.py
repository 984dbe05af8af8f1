"""Validate the JSON arguments that the page sends."""

import re
from typing import Any, Final

from google.protobuf import json_format
from google.protobuf.message import Message

from raftalloc.errors import InvalidRequest
from raftalloc.values.text import quote, tidy

Arguments = dict[str, Any]

_WITHOUT_UNIT: Final = re.compile(r"\+?(?=.*[1-9])[0-9.,]+(:[0-9.]+)?")


def take_text(arguments: Arguments, name: str) -> str:
    """Remove and return a string argument, or an empty string if it is absent."""
    value = arguments.pop(name, "")
    if not isinstance(value, str):
        raise InvalidRequest(name, "must be a string")
    return value


def take_duration(arguments: Arguments, name: str) -> str:
    """Remove and return the text of a duration, which must have a unit unless it is empty."""
    text = tidy(take_text(arguments, name))
    require_unit(text, name)
    return text


def require_unit(duration: str, field: str) -> None:
    """Refuse `4` and `4:00`, which the CLI reads as seconds and minutes, but may mean hours."""
    if _WITHOUT_UNIT.fullmatch(tidy(duration)):
        remedy = "use a duration such as 90s, 30m, 4h or 2d"
        raise InvalidRequest(field, f"{quote(duration)} needs a unit", remedy)


def take_texts(arguments: Arguments, name: str) -> dict[str, str]:
    """Remove and return an object whose values are strings."""
    value = arguments.pop(name, {})
    if not isinstance(value, dict) or not all(isinstance(each, str) for each in value.values()):
        raise InvalidRequest(name, "must be an object with string values")
    return value


def parse_message[Request: Message](arguments: Arguments, request_type: type[Request]) -> Request:
    """Convert arguments in protobuf's JSON mapping to a request message."""
    request = request_type()
    for name, value in arguments.items():
        try:
            json_format.ParseDict({name: value}, request)
        except json_format.ParseError, OverflowError, UnicodeError:
            known = name in request.DESCRIPTOR.fields_by_name
            problem = f"{value!r:.40} is not a valid value" if known else "is not a known argument"
            raise InvalidRequest(f"{name:.40}", problem) from None
    return request
