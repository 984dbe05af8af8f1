"""Parse the upstream options. Errors quote no values, because one could be a misplaced key."""

import contextlib
import os
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from yarl import URL

from raftalloc.errors import InvalidRequest
from raftalloc.integrations.proxy.end_users import WorkflowSource
from raftalloc.integrations.proxy.headers import carries_keys, is_misspelled
from raftalloc.integrations.proxy.upstreams import Upstream
from raftalloc.security.names import is_loopback

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_EXAMPLES: Final = {
    "upstreams": "openai=https://api.openai.com",
    "api": "search=https://search.example.com",
    "api_key_env": "openai=OPENAI_API_KEY",
    "api_key_header": "anthropic=x-api-key",
    "allow": "openai=/v1/moderations",
    "model_limit": "openai=gpt-4o-mini*=openai-mini",
    "workflow_from": "user or header:X-User-Id",
}


def parse_upstreams(
    llms: Sequence[str],
    *,
    api: Sequence[str] = (),
    api_key_env: Sequence[str] = (),
    api_key_header: Sequence[str] = (),
    allow_plaintext_key: Sequence[str] = (),
    allow: Sequence[str] = (),
    model_limit: Sequence[str] = (),
) -> list[Upstream]:
    """Build the upstreams from `NAME=VALUE` words and the environment. Raises `InvalidRequest`."""
    found: dict[str, Upstream] = {}
    for field, words in ("upstreams", llms), ("api", api):
        for name, text in _split(field, words):
            if name in found:
                raise InvalidRequest(field, f"{name} is defined twice", "use a name for each URL")
            found[name] = Upstream(name, _parse_url(field, name, text), is_llm=field != "api")
    for name, variable in _split("api_key_env", api_key_env, found):
        key = os.environ.get(variable, "").strip()
        if not re.fullmatch("[ -~]+", key):
            problem = "is not one line of ASCII" if key else "is not set"
            remedy = "export the provider's key, and pass the variable's name without a $"
            raise InvalidRequest("api_key_env", f"the variable for {name} {problem}", remedy)
        found[name] = replace(found[name], key=key)
    for name, header in _split("api_key_header", api_key_header, found):
        if not _NAME.fullmatch(header):
            raise _invalid("api_key_header", f"the value for {name} is not a header name")
        found[name] = replace(found[name], key_header=header.lower())
    for name, pattern in _split("allow", allow, found):
        if not found[name].is_llm:
            remedy = "to confine it, add a path to its URL"
            raise InvalidRequest("allow", f"all paths of --api {name} are forwarded", remedy)
        if not pattern.startswith(("/", "*")):
            raise _invalid("allow", f"a path for {name} does not start with /")
        found[name] = replace(found[name], allowed=(*found[name].allowed, pattern.rstrip("/")))
    for name, choice in _split("model_limit", model_limit, found):
        pattern, _, limit = choice.rpartition("=")
        if not (pattern and _NAME.fullmatch(limit) and found[name].is_llm):
            raise _invalid("model_limit", "needs NAME=MODEL=LIMIT, where NAME is an LLM API")
        model_limits = (*found[name].model_limits, (pattern, limit))
        found[name] = replace(found[name], model_limits=model_limits)
    _check_keys_are_protected(found, allow_plaintext_key)
    return list(found.values())


def parse_workflow_source(text: str | None, upstreams: Sequence[Upstream]) -> WorkflowSource | None:
    """Parse `user` or `header:NAME`. Raises `InvalidRequest`."""
    if text is None:
        return None
    if text == "user":
        return WorkflowSource()
    kind, _, header = text.lower().partition(":")
    if kind != "header" or not _NAME.fullmatch(header):
        raise _invalid("workflow_from", "is neither user nor header:NAME")
    if carries_keys(header) or any(header == each.key_header for each in upstreams):
        raise _invalid("workflow_from", "names a header that carries keys, which would be stored")
    if is_misspelled(header):
        raise _invalid("workflow_from", "names a header with the reserved prefix X-Raftalloc-")
    return WorkflowSource(header)


def _check_keys_are_protected(upstreams: dict[str, Upstream], exempt: Sequence[str]) -> None:
    for name in exempt:
        _check_known("allow_plaintext_key", name, upstreams)
    for name, upstream in upstreams.items():
        is_exposed = upstream.url.scheme == "http" and not is_loopback(upstream.host)
        if upstream.key and is_exposed and name not in exempt:
            raise InvalidRequest(
                "api_key_env",
                f"the key for {name} would cross the network without TLS",
                f"use an https URL, or add --allow-plaintext-key {name} if you trust that network",
            )


def _check_known(field: str, name: str, known: dict[str, Upstream]) -> None:
    if name not in known:
        remedy = f"use one of: {', '.join(known)}" if known else "add the upstream as NAME=URL"
        raise InvalidRequest(field, "names no upstream", remedy)


def _split(
    field: str, words: Sequence[str], known: dict[str, Upstream] | None = None
) -> Iterator[tuple[str, str]]:
    for word in words:
        name, _, value = word.partition("=")
        if not (value and _NAME.fullmatch(name)):
            raise _invalid(field, "needs NAME=VALUE, with a name of letters, digits, ., _ and -")
        if known is not None:
            _check_known(field, name, known)
        yield name, value


def _parse_url(field: str, name: str, text: str) -> URL:
    with contextlib.suppress(ValueError):
        url = URL(text)
        has_extras = url.user or url.password or url.query_string or url.fragment
        if url.scheme in ("http", "https") and url.host and url.port and not has_extras:
            return url
    raise _invalid(field, f"{name} needs an http or https URL without credentials or a query")


def _invalid(field: str, problem: str) -> InvalidRequest:
    return InvalidRequest(field, problem, f"for example, {_EXAMPLES[field]}")
