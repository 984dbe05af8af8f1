"""Filter a provider's list of models, in the format of its API.

The proxy reads the provider's pages itself. A page's cursor can name a hidden model, and SDKs stop at
an empty page.
"""

import contextlib
import json
from typing import TYPE_CHECKING, Any, Final

from aiohttp import web

from raftalloc.client.throttle.refusals import MODEL_NOT_ALLOWED
from raftalloc.errors import Rejected
from raftalloc.integrations.llm import endpoints
from raftalloc.integrations.llm.call import CountedRequest
from raftalloc.integrations.llm.payload import JsonObject, as_object, as_text
from raftalloc.integrations.proxy.errors import ProxyError
from raftalloc.integrations.proxy.headers import COST
from raftalloc.integrations.proxy.relay import NETWORK_ERRORS, Relay
from raftalloc.values.numbers import is_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from aiohttp import ClientSession

    from raftalloc.integrations.proxy.calls import OpenCall
    from raftalloc.integrations.proxy.headers import Headers
    from raftalloc.integrations.proxy.upstreams import Route

PAGES_MAX: Final = 200
PAGE_BYTES_MAX: Final = 16 << 20
_LIST_FIELDS: Final = ("data", "models")  # OpenAI and Anthropic; Gemini and Cohere
_PAGE_TOKENS: Final = {"nextPageToken": "pageToken", "next_page_token": "page_token"}
"""The field of a reply that has the next page's token, and the parameter that takes it."""


def find_subject(method: str, route: Route) -> str | None:
    """Return the model that a request describes, "" if it lists models, or None for any other request."""
    if method != "GET" or not route.upstream.is_llm:
        return None
    return endpoints.listed_model(route.path.removeprefix(route.upstream.url.path.rstrip("/")))


def check_model(model: str, is_allowed: Callable[[str], bool]) -> None:
    """Refuse to describe a hidden model, whether or not it exists."""
    if not _is_shown(model, is_allowed):
        problem = f"model {model!r:.{endpoints.MODEL_LENGTH_MAX}} is not allowed"
        raise Rejected(MODEL_NOT_ALLOWED, problem, field="model", remedy="name a listed model")


async def respond(
    request: web.BaseRequest,
    call: OpenCall,
    session: ClientSession,
    route: Route,
    headers: Headers,
    is_allowed: Callable[[str], bool],
) -> web.StreamResponse:
    """Answer with the allowed models of the requested page and of all further ones. Raises `ProxyError`."""
    limit = route.url.query.get("limit", "")
    is_backward = "before_id" in route.url.query
    shown: dict[str, list[Any]] = {}
    call.is_admitted = True
    for _ in range(PAGES_MAX):
        exchange = CountedRequest(None, NETWORK_ERRORS)
        with contextlib.closing(Relay(route, exchange, None, call.record)) as relay:
            await relay.send(session, "GET", headers, b"")
            if not relay.is_accepted:
                return await relay.respond(request, call)
            reply = _parse(await relay.read_whole(PAGE_BYTES_MAX))
        page = {"data": reply} if isinstance(reply, list) else as_object(reply)
        lists = {key: page[key] for key in _LIST_FIELDS if isinstance(page.get(key), list)}
        if not lists and reply != {}:  # Gemini's empty page has no fields.
            raise _unreadable(route)
        for key, models in lists.items():
            allowed = [each for each in models if _is_shown(_name(each), is_allowed)]
            earlier = shown.get(key, [])
            shown[key] = allowed + earlier if is_backward else earlier + allowed
        if not (cursor := _next_page(page, is_backward=is_backward)):
            body = _join(page, shown, int(limit) if is_id(limit) else 0, is_backward=is_backward)
            content = body["data"] if isinstance(reply, list) else body
            return web.json_response(content, headers={"cache-control": "no-store", COST: "0"})
        route = route._replace(url=route.url.update_query(cursor | _larger_page(route)))
    raise _unreadable(route)


def _parse(content: bytes | None) -> object:
    try:
        return json.loads(content or b"")
    except ValueError, RecursionError:
        return None


def _name(model: object) -> str:
    fields = as_object(model)
    return as_text(fields.get("id")) or as_text(fields.get("name"))


def _is_shown(name: str, is_allowed: Callable[[str], bool]) -> bool:
    # Gemini lists `models/NAME`, and a call names `NAME`.
    return bool(name) and (is_allowed(name) or is_allowed(name.removeprefix("models/")))


def _next_page(page: JsonObject, *, is_backward: bool) -> dict[str, str]:
    """Return the query parameter for the following page, if there is one."""
    cursors = dict(_PAGE_TOKENS)
    if page.get("has_more"):  # Anthropic
        cursors |= {"first_id": "before_id"} if is_backward else {"last_id": "after_id"}
    return {key: value for field, key in cursors.items() if (value := as_text(page.get(field)))}


def _larger_page(route: Route) -> dict[str, str]:
    """Return a page size for further pages, so that a caller's small one does not multiply the requests."""
    return {key: "100" for key in ("limit", "pageSize", "page_size") if key in route.url.query}


def _join(
    page: JsonObject, shown: dict[str, list[Any]], limit: int, *, is_backward: bool
) -> JsonObject:
    """Put the allowed models into the last page. Anthropic's format can also honour a `limit`."""
    body = page | shown
    if "has_more" in page and "data" in shown:
        models = shown["data"]
        if limit:
            models = models[-limit:] if is_backward else models[:limit]
        body |= {
            "data": models,
            "has_more": len(models) < len(shown["data"]),
            "first_id": _name(models[0]) if models else None,
            "last_id": _name(models[-1]) if models else None,
        }
    return body


def _unreadable(route: Route) -> ProxyError:
    problem = "sent a list of models that the proxy cannot filter; call a model by its name"
    return ProxyError(502, "UPSTREAM_MODEL_LIST", f"upstream {route.upstream.name} {problem}")
