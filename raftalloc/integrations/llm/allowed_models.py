"""Check every model that a request can run against the lists of its quotas.

The cluster checks the model of a permit. A permit can be cached, and does not name a request's fallback
models or tools, so each call is also checked against the lists that came with the latest token request.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.client.model.model_lists import format_models
from raftalloc.client.throttle.driver import clock
from raftalloc.client.throttle.limiter import await_reply, known_lists
from raftalloc.client.throttle.refusals import MODEL_NOT_ALLOWED, RECHECK_S
from raftalloc.core.model.quotas.model_lists import matches_any
from raftalloc.errors import Rejected
from raftalloc.integrations.llm import endpoints
from raftalloc.integrations.llm.payload import JsonObject, as_object, as_text

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftalloc import RateLimiter, SyncRateLimiter
    from raftalloc.core.model.quotas.model_lists import ModelList
    from raftalloc.integrations.llm.hosted_tools import HostedTools

UNKNOWN: Final = ""
"""Stands for a model that a request runs without naming it."""
NAMES_MAX: Final = 100
"""A request that names more models counts as one whose model is unknown."""
_FALLBACK_FIELDS: Final = ("models", "fallbacks")  # OpenRouter; Anthropic and LiteLLM


def find_models(
    path: str, body: JsonObject, tools: HostedTools | None, *, is_llm_api: bool
) -> tuple[str, ...]:
    """Return the models of a request that may cost money, as it names them.

    `is_llm_api` says that the host or the SDK is an LLM provider's. Any other request is judged by its form.
    """
    if not (is_llm_api or endpoints.looks_like_generation(path, body)):
        return ()
    # The provider runs the model in the path, whichever the body names.
    first = endpoints.model_in_path(path) or as_text(body.get("model"))
    if endpoints.creates_batch(path) or not (first or body.get("models")):
        return (UNKNOWN,)
    models = [first] if first else []
    models += _list_fallbacks(body)
    if tools:
        models += tools.models
    return tuple(models) if len(models) <= NAMES_MAX else (UNKNOWN,)


def find_fallbacks(body: JsonObject, model: str) -> tuple[str, ...]:
    """Return the models that a request names to answer in place of `model`."""
    if not (named := _list_fallbacks(body)):
        return ()
    names = dict.fromkeys(map(endpoints.printable_name, named[:NAMES_MAX]))
    return tuple(each for each in names if each not in (UNKNOWN, model))


def _list_fallbacks(body: JsonObject) -> list[str]:
    fields = filter(None, map(body.get, _FALLBACK_FIELDS))
    return [name for fallbacks in fields for name in _name_fallbacks(fallbacks)]


def _name_fallbacks(fallbacks: object) -> list[str]:
    if not isinstance(fallbacks, list):  # A word such as "default" lets the provider choose.
        return [UNKNOWN]
    return [as_text(each) or as_text(as_object(each).get("model")) for each in fallbacks]


def find_rejection(lists: Sequence[ModelList], models: Sequence[str]) -> Rejected | None:
    for quota, patterns in lists:
        for model in models:
            if model == UNKNOWN:
                problem = "this call can run a model that it does not name"
                remedy = "name a listed model in the request and its tools, and use no batch"
            elif not matches_any(model, patterns):
                problem = f"model {model!r:.{endpoints.MODEL_LENGTH_MAX}} is not allowed"
                remedy = "call a listed model"
            else:
                continue
            if not quota:  # A key that can only make calls may not see the lists above it.
                return Rejected(MODEL_NOT_ALLOWED, problem, field="model", remedy=remedy)
            return Rejected(
                MODEL_NOT_ALLOWED,
                f"{problem}; quota {quota} allows only {format_models(patterns)}",
                field="model",
                remedy=f"{remedy}, or change the list with `raftalloc quota set --models`",
            )
    return None


def check_models(
    limiter: RateLimiter | SyncRateLimiter, model: str, models: Sequence[str], *, is_stale: bool
) -> Iterator[float]:
    """Raise `Rejected` unless all `models` are allowed. Yield the seconds to sleep for fresh lists.

    An old list is read again before it refuses a call, because it may have been widened.
    """
    known = known_lists(limiter, model)
    rejection = find_rejection(known.lists, models)
    if is_stale or (rejection and clock() - known.asked_at > RECHECK_S):
        yield from await_reply(limiter, model)
        rejection = find_rejection(known.lists, models)
    if rejection:
        raise rejection
