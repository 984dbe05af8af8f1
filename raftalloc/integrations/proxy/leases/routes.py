"""Check the method, path and headers of a call, and answer it."""

import asyncio
import functools
import re
from importlib import resources
from typing import TYPE_CHECKING, Final, NamedTuple

import yaml
from aiohttp import web

import raftalloc
from raftalloc.errors import Forbidden, InvalidRequest, OutcomeUnknown
from raftalloc.integrations.proxy.errors import ProxyError
from raftalloc.integrations.proxy.leases import lifecycle
from raftalloc.integrations.proxy.leases.errors import KEY_HEADER, ended_error
from raftalloc.integrations.proxy.leases.replies import (
    describe_grant,
    describe_own,
    describe_status,
    describe_waiter,
)
from raftalloc.integrations.proxy.leases.requests import parse_request
from raftalloc.values.numbers import is_id
from raftalloc.values.text import quote, show

if TYPE_CHECKING:
    from raftalloc.api.v1.types_pb2 import Allocation, Rejection
    from raftalloc.integrations.llm.payload import JsonObject
    from raftalloc.integrations.proxy.accounts import Account
    from raftalloc.integrations.proxy.leases.details import Details

REPLY_SECONDS_MAX: Final = 25.0
"""Load balancers often cut a call after 30 seconds."""
ALLOCATIONS: Final = "/-/allocations"
ALLOCATION: Final = "/-/allocations/{id}"
RENEWAL: Final = "/-/allocations/{id}/renew"
STATUS: Final = "/-/status"
DESCRIPTION: Final = "/-/openapi.json"
METHODS: Final = {
    ALLOCATIONS: ("GET", "POST"),
    ALLOCATION: ("GET", "DELETE"),
    RENEWAL: ("POST",),
    STATUS: ("GET",),
    DESCRIPTION: ("GET",),
}
_ID_IN_PATH: Final = re.compile(r"(?<=^/-/allocations/)[^/]+")


class Operation(NamedTuple):
    """A call's method, its key in `METHODS`, and the text in place of `{id}`."""

    method: str
    path: str
    id_text: str

    @property
    def is_acquire(self) -> bool:
        return (self.method, self.path) == ("POST", ALLOCATIONS)


def find_operation(request: web.BaseRequest) -> Operation:
    """Raise `ProxyError` for an unknown path or method."""
    raw_path = request.rel_url.raw_path
    match = _ID_IN_PATH.search(raw_path)
    path = _ID_IN_PATH.sub("{id}", raw_path)
    if path not in METHODS:
        raise ProxyError(404, "UNKNOWN_PATH", f"use one of: {', '.join(METHODS)}")
    method = "GET" if request.method == "HEAD" else request.method  # aiohttp omits the body.
    if method not in METHODS[path]:
        allowed = ", ".join(METHODS[path]).replace("GET", "GET, HEAD")
        raise ProxyError(405, "METHOD_NOT_ALLOWED", f"use {allowed}", headers={"allow": allowed})
    return Operation(method, path, match[0] if match else "")


async def respond(
    request: web.BaseRequest,
    operation: Operation,
    content: bytes,
    account: Account,
    details: Details,
) -> web.Response:
    """Answer an authenticated call. Raises `RaftallocError`."""
    _check_nothing_is_ignored(request, operation, content)
    if not account.can_allocate:
        raise Forbidden(
            f"principal {account.principal} can only make calls; leases need the role agent"
        )
    if not account.can_view:  # It could get a grant, but neither renew nor release it.
        raise Forbidden(f"principal {account.principal} also needs the permission view")
    try:
        async with asyncio.timeout(REPLY_SECONDS_MAX):
            if operation.is_acquire:
                return await _acquire(
                    content, request.headers.get(KEY_HEADER, ""), account, details
                )
            if operation.path == ALLOCATIONS:
                return _reply(await describe_own(account.client, account.principal))
            if operation.path == STATUS:
                return _reply(await describe_status(account.client, account.principal))
            return await _act_on_id(operation, account, details)
    except TimeoutError:
        raise OutcomeUnknown(f"the cluster gave no answer in {REPLY_SECONDS_MAX:g} s") from None


def show_description() -> web.Response:
    return web.json_response(_load_description())


@functools.cache
def _load_description() -> JsonObject:
    text = resources.files(__package__).joinpath("openapi.yaml").read_text()
    description: JsonObject = yaml.safe_load(text)
    description["info"]["version"] = raftalloc.__version__
    return description


async def _acquire(content: bytes, key: str, account: Account, details: Details) -> web.Response:
    allocation, cause = await lifecycle.acquire(
        account.client, parse_request(content, key, account)
    )
    if allocation.state == allocation.STATE_ENDED:
        raise ended_error(allocation, has_key=bool(key))
    if allocation.state == allocation.STATE_WAITING and cause.code:
        details.record_cause(account, allocation.id, cause)
    response = await _show(account, details, allocation, cause, 201, is_renewed=True)
    response.headers["location"] = ALLOCATION.format(id=allocation.id)
    return response


async def _act_on_id(operation: Operation, account: Account, details: Details) -> web.Response:
    text = operation.id_text
    if not (is_id(text) and int(text)):
        raise InvalidRequest("id", f"{quote(text)} is not an ID", "use the `id` of the first reply")
    if operation.method == "DELETE":
        await lifecycle.release(account.client, int(text))
        return web.Response(status=204)
    cause = None
    if operation.path == RENEWAL:
        allocation = await lifecycle.renew(account.client, int(text), polls=True)
    else:
        allocation = await lifecycle.read(account.client, int(text))
        if allocation.state == allocation.STATE_WAITING:
            cause = await details.find_cause(account, allocation.id)
    if allocation.state == allocation.STATE_ENDED:
        raise ended_error(allocation, has_key=False)
    return await _show(
        account, details, allocation, cause, 200, is_renewed=operation.path == RENEWAL
    )


async def _show(
    account: Account,
    details: Details,
    allocation: Allocation,
    cause: Rejection | None,
    status: int,
    *,
    is_renewed: bool,
) -> web.Response:
    if allocation.state == allocation.STATE_WAITING:
        return _reply(describe_waiter(allocation, cause), 202)
    suppliers = await details.find_suppliers(account, allocation)
    body = await describe_grant(account.client, allocation, suppliers, is_renewed=is_renewed)
    return _reply(body, status)


def _reply(body: JsonObject, status: int = 200) -> web.Response:
    return web.json_response(body, status=status, headers={"cache-control": "no-store"})


def _check_nothing_is_ignored(
    request: web.BaseRequest, operation: Operation, content: bytes
) -> None:
    remedy = f"put all settings in the body of POST {ALLOCATIONS}"
    if name := next(iter(request.query), None):
        raise InvalidRequest(show(name), "is not a known parameter", remedy)
    if not operation.is_acquire:
        if content.strip() not in (b"", b"{}"):
            raise InvalidRequest("body", "is not used by this call", remedy)
        return
    for name in request.headers:
        if name.lower().startswith("x-raftalloc-"):
            raise InvalidRequest(show(name), "applies only to calls to an upstream", remedy)
