"""Work out a recording's bill with genai-prices alone, sharing no code with the proxy."""

import contextlib
import json
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import unquote, urlsplit

from genai_prices import data_snapshot, types

if TYPE_CHECKING:
    from tools.cassettes.recordings import Recording

_PROVIDERS: Final = data_snapshot.get_snapshot().providers
_FORMATS: Final = (
    (r"/messages$|[rR]awPredict$", "anthropic", "default"),
    (r"/completions$", "openai", "chat"),
    (r"/responses(/compact)?$", "openai", "responses"),
    (r"/embeddings$", "openai", "embeddings"),
    (r"[gG]enerateContent$", "google", "default"),
    (r"/converse", "aws", "default"),
    (r"/invoke", "aws", "anthropic"),
    (r"/v2/chat$", "cohere", "default"),
    (r"/v2/embed$", "cohere", "embeddings"),
)
_MODEL_IN_PATH: Final = re.compile(r"/models/([^/:]+):|/model/(.+)/[\w-]+$")


class Bill(NamedTuple):
    """A call's tokens, of which `prompt` includes the cached ones, and its cost if that is known.

    An expected bill is an estimate if a tool's use is not counted or priced. It is then a minimum.
    """

    prompt: int
    output: int
    cache_read: int
    cache_write: int
    dollars: float | None
    is_estimate: bool = False


def find_provider(url: str) -> types.Provider | None:
    return next((each for each in _PROVIDERS if re.match(each.api_pattern, url)), None)


def expected_bill(recording: Recording, *, with_searches: bool = True) -> Bill | None:
    """Return None if the response reports no usage that genai-prices can read.

    `with_searches` adds the searches that a response lists, but leaves out of its usage.
    """
    documents = recording.documents()
    response = _merge(documents)
    provider = find_provider(recording.url)
    path = unquote(urlsplit(recording.url).path)
    extracted = _extract(provider, path, response)
    if extracted is None:
        return None
    answered, usage = extracted
    if not (usage.input_tokens or usage.output_tokens):
        return None
    if with_searches:
        usage += _searches(documents, response, answered or "")
    raw = response.get("usage") or response.get("usageMetadata") or {}
    parts = [((answered, _requested_model(recording, path)), usage)]
    # Anthropic documents that these iterations are billed on top of the other counts.
    for each in raw.get("iterations") or ():
        if each["type"] in ("compaction", "advisor_message"):
            _, extra = _by_id("anthropic").extract_usage({"usage": each})
            parts.append(((each.get("model") or answered,), extra))
    drawn = (response.get("tool_usage") or {}).get("image_gen") or {}
    if drawn.get("output_tokens"):
        tool = next(each for each in response["tools"] if each["type"] == "image_generation")
        extra = types.Usage(
            input_tokens=drawn["input_tokens"],
            input_image_tokens=drawn["input_tokens_details"]["image_tokens"],
            output_tokens=drawn["output_tokens"],
            output_image_tokens=drawn["output_tokens"],
        )
        parts.append(((tool.get("model"),), extra))
    has_image = any(item.get("type") == "image_generation_call" for item in _output(response))
    is_minimum = (has_image and not drawn.get("output_tokens")) or "-search-" in (answered or "")
    context = _context(response, raw)
    costs = [_price(provider, names, part, context) for names, part in parts]
    dollars = None if None in costs else sum(costs)
    if raw.get("cost") is not None and provider and provider.id == "openrouter":
        upstream = raw["cost_details"]["upstream_inference_cost"] if raw.get("is_byok") else 0
        dollars = raw["cost"] + upstream
    total = sum(part for _, part in parts)
    counts = total.input_tokens, total.output_tokens
    return Bill(*counts, total.cache_read_tokens, total.cache_write_tokens, dollars, is_minimum)


def _output(response: dict[str, Any]) -> list[dict[str, Any]]:
    output = response.get("output")
    return output if isinstance(output, list) else []


def _searches(documents: list[dict[str, Any]], response: dict[str, Any], model: str) -> types.Usage:
    web = storage = 0
    for item in _output(response):
        if item.get("type") == "web_search_call":
            web += (item.get("action") or {}).get("type", "search") == "search"
        storage += item.get("type") == "file_search_call"
    queries = set()
    for candidate in (each for event in documents for each in event.get("candidates") or ()):
        queries.update(candidate.get("groundingMetadata", {}).get("webSearchQueries", ()))
        for part in candidate.get("content", {}).get("parts") or ():
            if part.get("toolCall", {}).get("toolType") == "GOOGLE_SEARCH_WEB":
                queries.update(part["toolCall"].get("args", {}).get("queries", ()))
    queries.discard("")
    # Google bills Gemini 2 by the grounded prompt, and later models by the query.
    web += bool(queries) if "gemini-2" in model else len(queries)
    return types.Usage(web_searches=web or None, storage_searches=storage or None)


def _merge(documents: list[dict[str, Any]]) -> dict[str, Any]:
    """Fold a stream into one response. A later value replaces an earlier one."""
    merged: dict[str, Any] = {}
    for event in documents:
        inner = (event.get("response"), event.get("message") if "type" in event else None, event)
        document = next(each for each in inner if isinstance(each, dict))
        usage = document.get("usage") or (document.get("x_groq") or {}).get("usage") or {}
        usage = merged.get("usage", {}) | {key: v for key, v in usage.items() if v is not None}
        merged |= {key: value for key, value in document.items() if value} | {"usage": usage}
    return merged


def _extract(
    provider: types.Provider | None, path: str, response: dict[str, Any]
) -> tuple[str | None, types.Usage] | None:
    for pattern, standard, flavor in _FORMATS:
        if re.search(pattern, path):
            for reader in filter(None, (provider, _by_id(standard))):
                if flavor != "default" or reader.id == standard:
                    with contextlib.suppress(ValueError):
                        return reader.extract_usage(response, api_flavor=flavor)
    return None


def _context(response: dict[str, Any], usage: dict[str, Any]) -> dict[str, str]:
    traffic = usage.get("trafficType", "").removeprefix("ON_DEMAND_").lower()
    tier = response.get("service_tier") or usage.get("service_tier") or usage.get("serviceTier")
    context = {"service_tier": tier or traffic, "speed": usage.get("speed")}
    return {key: value for key, value in context.items() if value}


def _price(
    provider: types.Provider | None,
    names: tuple[str | None, ...],
    usage: types.Usage,
    context: dict[str, str],
) -> float | None:
    for name in filter(None, names):
        if provider and (model := provider.find_model(name, all_providers=_PROVIDERS)):
            with contextlib.suppress(ValueError):  # The counts contradict each other.
                return float(model.calc_price(usage, provider, price_context=context).total_price)
    return None


def _requested_model(recording: Recording, path: str) -> str | None:
    if match := _MODEL_IN_PATH.search(path):
        return match[1] or match[2]
    return json.loads(recording.request).get("model")


def _by_id(name: str) -> types.Provider:
    return next(each for each in _PROVIDERS if each.id == name)
