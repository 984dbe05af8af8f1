"""Check that the body of an LLM request can be metered, and ask its stream for usage."""

import json
import re
from email.message import Message
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.llm import endpoints
from raftalloc.integrations.llm.estimate import (
    CHOICE_COUNTS,
    NO_OUTPUT_LIMIT,
    OUTPUT_LIMITS,
    UPLOAD_BYTES,
)
from raftalloc.integrations.llm.payload import COUNT_MAX, JsonObject, parse_object
from raftalloc.integrations.llm.stream_usage import ask_for_usage
from raftalloc.integrations.proxy.end_users import find_user
from raftalloc.integrations.proxy.upstreams import Purpose, Route

if TYPE_CHECKING:
    from raftalloc.integrations.llm.call import Plan
    from raftalloc.integrations.llm.meter import Meter

VALUES_MAX: Final = 1_000_000
"""Bounds the time and memory to parse a body, which its size alone does not."""
FORM_FIELDS_MAX: Final = 1_000

_FORM_FIELDS: Final = ("model", "response_format", "user")
_FIELD_BYTES_MAX: Final = 1_024
_FIELD_NAME: Final = re.compile(rb'; ?name="?(\w+)', re.IGNORECASE)
_COUNTS: Final = (*OUTPUT_LIMITS, *CHOICE_COUNTS)
_DETACHED: Final = ("background", "deferred")  # OpenAI and xAI
_IMAGE_BACKGROUNDS: Final = ("auto", "opaque", "transparent")
_METERED_FIELDS: Final = {*_COUNTS, *_DETACHED, "model", "stream", "stream_options"}


class Body(NamedTuple):
    """A request's body.

    Attributes:
        plan: The expected cost, if the response is to be read for usage.
        with_usage: A version that asks for usage, if the caller's stream would have none.
        user: The end user that it names, if any.
    """

    content: bytes
    plan: Plan | None = None
    with_usage: bytes = b""
    user: str = ""


def inspect(
    route: Route, method: str, content: bytes, meter: Meter, content_type: str = ""
) -> Body:
    """Plan a call. Raises `InvalidRequest` if its cost could not be measured."""
    if method != "POST" or route.purpose in (Purpose.FREE, Purpose.REQUEST):
        return Body(content)
    is_form = content_type.lower().startswith("multipart/form-data") or content.startswith(b"--")
    if route.purpose is Purpose.ALLOWED and is_form:
        form = _parse_form(content, content_type)
        if deployed := endpoints.model_in_path(route.path):
            form["model"] = deployed
        plan = meter.plan(method, route.path, form, route.upstream.host)
        return Body(content, plan, user=find_user(form))
    if len(content) > VALUES_MAX and sum(map(content.count, b",[{")) > VALUES_MAX:
        problem = f"has over {VALUES_MAX:,} commas and opening brackets"
        raise InvalidRequest("body", problem, "split the request")
    body = {} if route.purpose is Purpose.MODEL else parse_object(content)
    if route.purpose is Purpose.MODEL or endpoints.runs_model(route.path, body):
        try:
            return _inspect_model_call(route, content, meter)
        except RecursionError:
            raise InvalidRequest("body", "is nested too deeply", "flatten it") from None
    plan = meter.plan(method, route.path, body, route.upstream.host)
    return Body(content, plan, user=find_user(body))


def _parse_form(content: bytes, content_type: str) -> JsonObject:
    """Return the short text fields of a multipart body, and its size."""
    header = Message()
    header["content-type"] = content_type
    boundary = b"\r\n--" + (header.get_boundary() or "").encode(errors="replace")
    form: JsonObject = {}
    if content.count(boundary) > FORM_FIELDS_MAX:
        raise InvalidRequest("body", f"has over {FORM_FIELDS_MAX} fields", "split the request")
    for part in (b"\r\n" + content).split(boundary):
        head, _, value = part[:_FIELD_BYTES_MAX].partition(b"\r\n\r\n")
        match = _FIELD_NAME.search(head)
        if match and (name := match[1].decode()) in _FORM_FIELDS:
            if name in form:
                raise InvalidRequest(name, "is repeated", "send it once")
            form[name] = value.decode(errors="replace")
    return {**form, UPLOAD_BYTES: len(content)}


def _inspect_model_call(route: Route, content: bytes, meter: Meter) -> Body:
    path = route.path
    body = _parse(content)
    for name, value in body.items():
        if name.casefold() in _METERED_FIELDS:
            body[name] = _check_field(name, value)
    with_usage = ask_for_usage(path, body)
    # Azure runs the deployment in the path, whichever model the body names.
    if deployed := endpoints.model_in_path(path):
        body["model"] = deployed
    plan = meter.plan_body(path, body, route.upstream.host)
    return Body(content, plan, with_usage, find_user(body))


def _check_field(name: str, value: Any) -> Any:
    """Reject a spelling or a value that a lenient provider could read differently from the meter."""
    if name not in _METERED_FIELDS:
        raise InvalidRequest(name, "is not in lowercase", f"write {name.casefold()}")
    if value is None or (name in OUTPUT_LIMITS and value == NO_OUTPUT_LIMIT):
        return value
    if name in _COUNTS:
        if type(value) not in (int, float) or not 0 <= value <= COUNT_MAX or value % 1:
            raise InvalidRequest(name, "is not a count", f"use a whole number up to {COUNT_MAX:,}")
        return int(value)
    if name in _DETACHED and value not in (False, *_IMAGE_BACKGROUNDS):
        raise InvalidRequest(name, "hides the call's usage from the proxy", "use stream instead")
    if name == "stream" and not isinstance(value, bool):
        raise InvalidRequest(name, "is not a boolean", "use true or false")
    if name == "model" and not isinstance(value, str):
        raise InvalidRequest(name, "is not a string", "name one model")
    return value


def _build_object(pairs: list[tuple[str, Any]]) -> JsonObject:
    built = dict(pairs)
    if len(built) < len(pairs):
        raise InvalidRequest("body", "repeats a key within an object", "send each key once")
    return built


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_build_object)


def _parse(content: bytes) -> JsonObject:
    try:
        body = _DECODER.decode(content.decode().removeprefix("\ufeff"))
    except ValueError:
        body = None
    if not isinstance(body, dict):
        raise InvalidRequest("body", "is not a JSON object", "send one, in UTF-8")
    return body
