"""The keyword arguments of `acquire`: their types, and their conversion to a request."""

import inspect
import re
import sys
from annotationlib import Format
from collections.abc import Callable, Mapping, Sequence
from dataclasses import fields
from functools import lru_cache
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final, TypedDict

from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.handles.pinning import needs_node, pin
from raftalloc.client.handles.session import DEFAULT_LEASE_TTL_S
from raftalloc.client.model.names import check_name
from raftalloc.client.model.placement import Terms, check_providers
from raftalloc.client.model.requests import (
    Constraints,
    Policy,
    Priority,
    ResourceRequest,
    check_bool,
)
from raftalloc.core.model.default_agents import PYTHON_AGENT
from raftalloc.core.model.fleet.attribute_keys import NODE_ID_KEY
from raftalloc.core.model.quantities import BASE_KINDS
from raftalloc.core.model.resources.custom_kinds import is_custom_kind
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.values.keywords import suggest
from raftalloc.values.quantities import Amount
from raftalloc.values.times import Duration

if TYPE_CHECKING:
    from raftalloc.client.client import Client

_REQUEST_FIELDS: Final = tuple(field.name for field in fields(ResourceRequest))
_OWN_OPTIONS: Final = ("local", "node_id", "pool", "provider", "cancel_on_loss", "on_notice")
_IMMUTABLE_TYPES: Final = frozenset({bool, int, float, str, type(None), Priority})
_PROGRAM_LENGTH_MAX: Final = 48
_OTHER_NAMES_OF_WAIT: Final = ("timeout", "block", "blocking")


class AcquireOptions(TypedDict, total=False):
    """The optional keywords of `acquire`, for type checkers."""

    cpu: Amount
    memory: Amount
    disk: Amount
    network: Amount
    gpu: Amount
    cache: Amount
    db_connections: Amount
    query_capacity: Amount
    api_quota: Amount

    workflow_id: str | None
    priority: Priority | str | None
    duration: Duration | None
    wait: Duration | None
    lease_ttl: Duration | None
    agent_type: str | None
    gpu_models: Sequence[str] | None
    constraints: Constraints
    count: int
    gang: bool
    policy: Policy | str | None
    reservation_id: int | None
    reservation: str | None
    terms: Terms | None
    idempotency_key: str | None
    non_preemptible: bool
    on_preempt: str

    local: bool | None
    node_id: str | None
    pool: str | None
    provider: str | Sequence[str] | None
    cancel_on_loss: bool


def show_keywords[Method: Callable[..., object]](acquire: Method) -> Method:
    """Name the options in the signature that `help` prints. Editors read the overloads instead.

    Passing a default equals omitting it. Amounts have no such value, so they stay in `**options`.
    """
    signature = inspect.signature(acquire, annotation_format=Format.STRING)
    *positional, options = signature.parameters.values()
    defaults = dict.fromkeys(("wait", "local", *_REQUEST_FIELDS, *_OWN_OPTIONS), None)
    keywords = (
        inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default)
        for name, default in (defaults | {"cancel_on_loss": True}).items()
        if name not in signature.parameters
    )
    parameters = [*positional, *keywords, options.replace(annotation="Amount")]
    vars(acquire)["__signature__"] = signature.replace(parameters=parameters)
    return acquire


def build_message(resources: object, options: Mapping[str, Any]) -> allocator_pb2.AllocateRequest:
    """Validate all arguments of `acquire`, and return the request."""
    message = _convert(resources, options)
    check_bool(options.get("cancel_on_loss", True), "cancel_on_loss")
    if not (options.get("on_notice") is None or callable(options["on_notice"])):
        raise InvalidRequest("on_notice", "is not callable", "pass a function of the allocation")
    if pool := check_name(options.get("pool"), field="pool", optional=True):
        if message.terms.pool not in ("", pool):
            raise InvalidRequest("pool", "differs from terms.pool", "pass only one of them")
        message.terms.pool = pool
    if node_id := check_name(options.get("node_id"), field="node_id", optional=True):
        if needs_node(message):
            pin(message, NODE_ID_KEY, node_id)
        else:
            message.terms.providers.append(node_id)
    if options.get("provider") is not None:
        message.terms.providers.extend(check_providers(options["provider"], "provider"))
    if options.get("local") is not None:
        check_bool(options["local"], "local")
    return message


async def check_node_id(
    client: Client,
    message: allocator_pb2.AllocateRequest,
    options: Mapping[str, Any],
    error: Rejected,
) -> None:
    """Raise a clearer error than `error` if `node_id` names no node."""
    if error.code not in ("UNSATISFIABLE", "UNKNOWN_KIND") or not needs_node(message):
        return
    if node_id := options.get("node_id"):
        from raftalloc.agent.registration import find_node  # Slow to import.

        if await find_node(client, node_id) is None:
            raise Rejected(
                "UNKNOWN_NODE", f"node {node_id} not found", "node_id", "see `raftalloc node list`"
            ) from None


def _convert(resources: object, options: Mapping[str, Any]) -> allocator_pb2.AllocateRequest:
    """Convert the request's own fields. A loop usually repeats them, so immutable ones are cached."""
    if resources is not None or not _IMMUTABLE_TYPES.issuperset(map(type, options.values())):
        return _build_request(resources, options).to_message()
    return allocator_pb2.AllocateRequest.FromString(_serialize(_script(), **options))


@lru_cache(maxsize=256, typed=True)
def _serialize(_script_path: str, /, **options: Any) -> bytes:
    """The script is part of the cache key, because it decides the default agent."""
    return _build_request(None, options).to_message().SerializeToString()


def _script() -> str:
    return sys.argv[0] if sys.argv else ""


def _build_request(resources: object, options: Mapping[str, Any]) -> ResourceRequest:
    """Sort the arguments of `acquire` into request fields and amounts."""
    settings: dict[str, Any] = {"lease_ttl": DEFAULT_LEASE_TTL_S}
    if isinstance(resources, ResourceRequest):
        settings = {name: getattr(resources, name) for name in _REQUEST_FIELDS}
        settings["lease_ttl"] = resources.lease_ttl or DEFAULT_LEASE_TTL_S
        resources = settings.pop("resources")
    if not (resources is None or isinstance(resources, Mapping)):
        raise InvalidRequest(
            "resources",
            f"must be a dict, not {type(resources).__name__}",
            'for example, {"cpu": 4}',
        )
    amounts = dict(resources or {})
    for name, value in options.items():
        if name in _OWN_OPTIONS:
            continue
        if name in _REQUEST_FIELDS:
            if value is not None:
                settings[name] = value
        elif name in amounts:
            raise InvalidRequest(name, "is given twice", "pass each resource kind once")
        elif name.partition(".")[0].lower() in BASE_KINDS:
            amounts[name] = value
        elif name in _OTHER_NAMES_OF_WAIT:
            raise InvalidRequest(
                name,
                "is not an option of acquire",
                'use wait, as in wait="30s", or wait=True for no limit',
            )
        elif is_custom_kind(name) and not suggest(name, (*_REQUEST_FIELDS, *_OWN_OPTIONS)):
            amounts[name] = value
        else:
            raise InvalidRequest(
                name,
                "is neither a resource kind nor a request option",
                suggest(name, (*BASE_KINDS, *_REQUEST_FIELDS, *_OWN_OPTIONS))
                + "see help(ResourceManager.acquire), or pass a custom kind in the dict of resources",
            )
    if "agent_id" not in settings:
        settings["agent_id"] = default_agent_id()
    return ResourceRequest(resources=amounts, **settings)


def default_agent_id() -> str:
    """Name the agent after the program. The prefix keeps `research.py` out of the quota `research`."""
    path = PurePath(_script())
    program = path.parent.name if path.stem == "__main__" else path.stem
    words = (
        []
        if program in ("-c", "-m")
        else re.findall("[0-9A-Za-z_]+", program[:_PROGRAM_LENGTH_MAX])
    )
    return "-".join([PYTHON_AGENT, *words])
