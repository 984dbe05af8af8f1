"""Exchange the caller's token for the provider's key, and choose the headers that pass."""

import re
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.errors import InvalidRequest, Unauthenticated
from raftalloc.integrations.llm.key_headers import ACCESS_TOKEN_PREFIXES, BEARER, choose_key_headers
from raftalloc.integrations.proxy.filters import SECRET_LENGTH_MIN
from raftalloc.integrations.proxy.upstreams import Purpose, Route, Upstream

if TYPE_CHECKING:
    from collections.abc import Mapping

Headers = list[tuple[str, str]]

AGENT: Final = "x-raftalloc-agent"
WORKFLOW: Final = "x-raftalloc-workflow"
PRIORITY: Final = "x-raftalloc-priority"
QUOTA: Final = "x-raftalloc-quota"
COST: Final = "x-raftalloc-cost"

_OWN: Final = (AGENT, WORKFLOW, PRIORITY, QUOTA)
_KEY_HEADERS: Final = ("authorization", "x-api-key", "api-key", "x-goog-api-key")
_CREDENTIAL: Final = re.compile(r"([A-Za-z-]{1,32} )? *([!-~]{32,256})\s*")
_HOP_BY_HOP: Final = {
    "connection", "http2-settings", "keep-alive", "proxy-authenticate", "proxy-authorization",
    "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade",
}  # fmt: skip
# Other headers can choose the paying project, or make a gateway send the key elsewhere.
_SENT_TO_LLM: Final = (
    "anthropic-beta", "anthropic-version", "content-type", "http-referer", "openai-beta", "accept",
    "traceparent", "tracestate", "user-agent", "x-client-request-id", "x-stainless-", "x-title",
    "anthropic-user-profile-id", "api-revision", "x-goog-api-client", "x-server-timeout",
    "x-vertex-ai-llm-request-type", "x-vertex-ai-llm-shared-request-type",
    "x-amzn-bedrock-accept", "x-amzn-bedrock-guardrailidentifier", "x-amzn-bedrock-guardrailversion",
    "x-amzn-bedrock-performanceconfig-latency", "x-amzn-bedrock-request-metadata",
    "x-amzn-bedrock-service-tier", "x-amzn-bedrock-trace",
)  # fmt: skip
_NOT_SENT: Final = {
    *_HOP_BY_HOP, *_KEY_HEADERS, *_OWN, "accept-encoding", "content-length", "cookie", "expect",
    "forwarded", "host", "x-forwarded-for", "x-forwarded-host", "x-forwarded-proto",
    "x-http-method", "x-http-method-override", "x-method-override", "x-original-url", "x-rewrite-url",
}  # fmt: skip
_NOT_RETURNED: Final = {
    *_HOP_BY_HOP, *_KEY_HEADERS, "alt-svc", "content-encoding", "content-length", "set-cookie",
    "strict-transport-security", COST,
}  # fmt: skip


class Credential(NamedTuple):
    """A caller's token, its header, and any scheme before it, such as `Bearer `."""

    header: str
    scheme: str
    token: str


def find_credential(headers: Mapping[str, str], key_header: str = "") -> Credential:
    """Return the token in a request's headers, which must ignore case. Raises `Unauthenticated`."""
    for name in (*_KEY_HEADERS, key_header):
        if match := _CREDENTIAL.fullmatch(headers.get(name, "")):
            return Credential(name, match[1] or "", match[2])
    raise Unauthenticated(
        "the API key must be a token from `raftalloc auth token create`; "
        "send it as `Authorization: Bearer TOKEN` or `X-Api-Key: TOKEN`"
    )


def to_upstream(headers: Mapping[str, str], route: Route, credential: Credential) -> Headers:
    """Return the headers to send. Raises `InvalidRequest` for a misspelled header of the proxy's."""
    upstream = route.upstream
    is_json = route.purpose is Purpose.MODEL
    dropped = [upstream.key_header, *_connection_options(headers)]
    sent = [("accept-encoding", "identity")]
    if is_json:  # The provider must read the body as the proxy did.
        dropped.append("content-type")
        sent.append(("content-type", "application/json"))
    for spelling, value in headers.items():
        name = spelling.lower()
        if name in _NOT_SENT or name in dropped or credential.token in value:
            continue
        if name.startswith("x-raftalloc-"):
            raise InvalidRequest(name, "is not a known header", f"use {', '.join(_OWN)}")
        if not upstream.is_llm or name.startswith(_SENT_TO_LLM):
            sent.append((name, _encodable(value)))
    return sent + _key_headers(route, credential) if upstream.key else sent


def _key_headers(route: Route, credential: Credential) -> Headers:
    upstream = route.upstream
    used, scheme, _ = credential
    names: tuple[str, ...] = (upstream.key_header or used,)
    if upstream.is_llm and not upstream.key_header:
        is_access_token = upstream.key.startswith(ACCESS_TOKEN_PREFIXES)
        names = choose_key_headers(upstream.host, route.path, used, is_access_token=is_access_token)
        if not scheme and used == BEARER:
            scheme = "Bearer "
    schemes = {BEARER: "Bearer ", used: scheme}
    return [(name, schemes.get(name, "") + upstream.key) for name in names]


def carries_keys(name: str) -> bool:
    """Check whether a lowercase header is a usual one for credentials."""
    return name in (*_KEY_HEADERS, "cookie", "proxy-authorization")


def is_misspelled(name: str) -> bool:
    """Check for a lowercase header that looks like one of the proxy's own, but is not."""
    return name.startswith("x-raftalloc-") and name not in _OWN


def to_caller(headers: Mapping[str, str], upstream: Upstream, origin: str) -> Headers:
    """Return the response headers to pass on. `origin` is the proxy's own, as the caller sees it."""
    dropped = _connection_options(headers)
    has_secret = len(upstream.key) >= SECRET_LENGTH_MIN
    returned = []
    for spelling, value in headers.items():
        name = spelling.lower()
        if name in _NOT_RETURNED or name in dropped or (has_secret and upstream.key in value):
            continue
        if name in ("link", "location"):  # A client that followed these would send its token there.
            value = value.replace(f"{str(upstream.url).rstrip('/')}/", f"{origin}/{upstream.name}/")
        returned.append((spelling, _encodable(value)))
    return returned


def _connection_options(headers: Mapping[str, str]) -> list[str]:
    return headers.get("connection", "").lower().replace(",", " ").split()


def _encodable(value: str) -> str:
    """Replace the bytes that were not UTF-8, which aiohttp reads but cannot write."""
    return value if value.isascii() else value.encode(errors="replace").decode()
