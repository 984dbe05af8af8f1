"""The configured upstreams, and the requests that may be sent to them."""

import enum
import re
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote

from raftalloc.core.model.quotas.model_lists import matches_any
from raftalloc.integrations.llm import endpoints
from raftalloc.integrations.proxy.errors import ProxyError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from yarl import URL

_METHODS: Final = ("GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS")
# Servers differ in how they resolve these, so the path could name something else upstream.
_AMBIGUOUS: Final = re.compile(
    r"/\.\.?($|[/;?#])|^//|[\\\x00-\x1f\x7f]|%(2e|2f|5c|25)", re.IGNORECASE
)


class Purpose(enum.Enum):
    """The kind of a call, which decides how it is metered."""

    MODEL = enum.auto()  # a generation or an embedding
    FREE = enum.auto()  # counting tokens, listing models, or an allowed look at stored data
    ALLOWED = enum.auto()  # another path of an LLM API, which the operator allows
    REQUEST = enum.auto()  # any call to another API


@dataclass(frozen=True, slots=True)
class Upstream:
    """An API behind the proxy.

    Attributes:
        name: The first segment of callers' paths, and the name of the rate limit.
        key: The provider's API key, if it needs one.
        key_header: The lowercase header for the key. By default, the one that its API needs.
        allowed: Shell patterns for further paths of an LLM API.
        model_limits: Shell patterns for models, each with the rate limit to use instead of `name`.
    """

    name: str
    url: URL
    is_llm: bool = True
    key: str = field(default="", repr=False)
    key_header: str = ""
    allowed: tuple[str, ...] = ()
    model_limits: tuple[tuple[str, str], ...] = ()

    @property
    def host(self) -> str:
        return self.url.host or ""

    def limit_for(self, model: str) -> str:
        for pattern, limit in self.model_limits:
            if model and matches_any(model, [pattern]):
                return limit
        return self.name


class Route(NamedTuple):
    """The destination of a call. `path` is the whole upstream path, decoded for metering."""

    upstream: Upstream
    url: URL
    path: str
    purpose: Purpose


def find_route(upstreams: Mapping[str, Upstream], method: str, target: str) -> Route:
    """Resolve the target of a request line. Raises `ProxyError`."""
    raw_path, _, query = target.partition("?")
    name, slash, rest = raw_path[1:].partition("/")
    upstream = upstreams.get(name) if target.startswith("/") else None
    if upstream is None:
        names = ", ".join(f"/{each}" for each in upstreams) or "/-/allocations"
        raise ProxyError(404, "UNKNOWN_UPSTREAM", f"start the path with one of: {names}")
    if method not in _METHODS:
        raise ProxyError(405, "METHOD_NOT_ALLOWED", f"use one of: {', '.join(_METHODS)}")
    path = unquote(slash + rest)
    if _AMBIGUOUS.search(path) or "#" in target or not target.isascii():
        raise ProxyError(
            400,
            "INVALID_PATH",
            "remove dot segments, extra slashes and backslashes, and percent-encode the URL once",
        )
    base = upstream.url
    path = path.rstrip("/")
    url = base.build(
        scheme=base.scheme,
        authority=base.raw_authority,
        path=base.raw_path.rstrip("/") + slash + rest,
        query_string=query,
        encoded=True,
    )
    whole_path = base.path.rstrip("/") + path
    purpose = _purpose(upstream, method, path)
    may_be_free = purpose is Purpose.ALLOWED and method != "POST"
    if may_be_free and endpoints.needs_no_permit(method, path, is_llm_api=True):
        purpose = Purpose.FREE
    return Route(upstream, url, whole_path, purpose)


def _purpose(upstream: Upstream, method: str, path: str) -> Purpose:
    call = f"{method} {path}"
    if not upstream.is_llm:
        return Purpose.REQUEST
    if endpoints.is_standard_model_call(method, path):
        return Purpose.MODEL
    if endpoints.is_standard_free_call(method, path):
        return Purpose.FREE
    if any(fnmatchcase(path, pattern) for pattern in upstream.allowed):
        return Purpose.ALLOWED
    raise ProxyError(
        403,
        "PATH_NOT_ALLOWED",
        f"{call:.200} is not known to generate, embed, count tokens or list models; the proxy's "
        f"operator can add --allow {upstream.name}=PATH, or use --api if this is not an LLM API",
    )
