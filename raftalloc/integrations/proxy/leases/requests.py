"""Convert the JSON body of a new allocation to its request message."""

import json
from typing import TYPE_CHECKING, Any, Final

from raftalloc.client.model.names import check_name
from raftalloc.client.model.placement import Terms
from raftalloc.client.model.requests import ResourceRequest
from raftalloc.core.model.default_agents import HTTP_SUFFIX
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import suggest
from raftalloc.values.numbers import is_id
from raftalloc.values.text import show

if TYPE_CHECKING:
    from raftalloc.api.v1.allocator_pb2 import AllocateRequest
    from raftalloc.integrations.proxy.accounts import Account

LEASE_BODY_BYTES_MAX: Final = 64 << 10
LEASE: Final = "30s"
ARGUMENTS: Final = {
    "resources": "resources",
    "wait": "wait",
    "lease": "lease_ttl",
    "agent": "agent_id",
    "quota": "agent_type",
    "workflow": "workflow_id",
    "priority": "priority",
    "duration": "duration",
    "constraints": "constraints",
    "gpu_models": "gpu_models",
    "reservation": "reservation",
    "pool": "terms.pool",
    "host": "local.hostname",
    "non_preemptible": "non_preemptible",
}
"""The argument of `ResourceRequest`, or the field of the message, for each field of the body."""
_EXAMPLE: Final = 'send a body such as {"resources": {"cpu": 1}}'


class UnknownField(InvalidRequest):
    """The body has a field that this API lacks, though gRPC may know it."""


def parse_request(content: bytes, key: str, account: Account) -> AllocateRequest:
    """Build a request whose grant and wait both have a lease. Raises `InvalidRequest`."""
    fields = _parse_fields(content)
    if "resources" not in fields:
        raise InvalidRequest("resources", "is required", _EXAMPLE)
    arguments: dict[str, Any] = {
        "agent_id": account.principal + HTTP_SUFFIX,
        "lease_ttl": LEASE,
        "priority": account.default_priority(str(fields.get("quota", ""))),
    } | {ARGUMENTS[name]: value for name, value in fields.items()}
    if is_id(str(arguments.get("reservation"))):
        arguments["reservation_id"] = int(arguments.pop("reservation"))
    # A caller keeps one ID, so it could neither use a replacement nor release it.
    terms = Terms(pool=arguments.pop("terms.pool", ""), non_migratable=True)
    host = arguments.pop("local.hostname", None)
    request = ResourceRequest(**arguments, terms=terms, idempotency_key=key).to_message()
    if not request.lease_ttl_ms:
        raise InvalidRequest("lease", "cannot be 0", f"omit it for a lease of {LEASE}")
    if host is not None:
        request.local.hostname = check_name(host, field="host")
        request.local.required = True
    request.renews_wait = request.wait_ms > 0
    return request


def _parse_fields(content: bytes) -> dict[str, Any]:
    """Return the fields that are not null."""
    try:
        body = json.loads(content)
    except (ValueError, RecursionError) as error:
        raise InvalidRequest("body", f"is not valid JSON ({error})", _EXAMPLE) from None
    if not isinstance(body, dict):
        raise InvalidRequest("body", "is not a JSON object", _EXAMPLE)
    for name in body:
        if name not in ARGUMENTS:
            remedy = f"{suggest(name, ARGUMENTS)}use {', '.join(ARGUMENTS)}"
            raise UnknownField(show(name), "is not a known field", remedy)
    return {name: value for name, value in body.items() if value is not None}
