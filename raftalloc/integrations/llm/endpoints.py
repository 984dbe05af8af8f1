"""Recognize the purpose and the model of a request, for the SDK wrapper and the proxy."""

import functools
import re
from typing import Final

from raftalloc.client.throttle.pricing.billable import Endpoint
from raftalloc.core.model.quantities import NAME_BYTES_MAX
from raftalloc.integrations.llm.payload import JsonObject, as_text

MODEL_LENGTH_MAX: Final = 128

_BASE: Final = (
    r"(/(v\d\w*|api|beta|openai|anthropic|inference|compatible-mode))*(/deployments/[\w.-]+)?"
)
_GOOGLE_MODEL: Final = r"(/publishers/google)?/models/[\w.@-]+"
# An ARN may name a model, but not stored data such as a prompt.
_BEDROCK_ARN: Final = (
    r"arn:aws[a-z-]*:bedrock:[a-z0-9-]*:\d*:((application-)?inference-profile|(default-)?prompt-router"
    r"|(foundation|imported|provisioned)-model|custom-model-deployment|custom-model/[\w.:-]+)/"
)
_BEDROCK_MODEL: Final = rf"/model/({_BEDROCK_ARN})?[\w.:-]+"


class _Endpoints:
    """Patterns for the operations that share a purpose, in the three styles of path."""

    def __init__(self, rest: str, google: str, bedrock: str = "(?!)") -> None:
        self.anywhere = re.compile(rf"(/({rest})|:({google})|/model/.+/({bedrock}))$")
        # A suffix alone also matches stored data, such as /v1/threads/ID/messages.
        self.standard = re.compile(
            rf"{_BASE}(/({rest})|{_GOOGLE_MODEL}:({google}))|{_BEDROCK_MODEL}/({bedrock})"
        )


_GENERATION: Final = _Endpoints(
    rest="(chat/)?completions|responses(/compact)?|messages|interactions",
    google="generateContent|streamGenerateContent",
    bedrock="converse(-stream)?|invoke(-with-response-stream)?",
)
_EMBEDDING: Final = _Endpoints(rest="embeddings", google="embedContent|batchEmbedContents")
_TOKEN_COUNTING: Final = _Endpoints(
    rest=r"(messages/)?count[_-]tokens(:\w+)?|(responses/)?input_tokens|tokenize",
    google="countTokens",
    bedrock="count-tokens",
)
# Other APIs have this path too, so only the body shows that an unknown host runs a model there.
_DECISIONS: Final = re.compile(rf"{_BASE}/decisions")
_MODEL_LIST: Final = re.compile(rf"{_BASE}/models(/(?P<model>[\w.:@/-]+))?")
_UPLOADS: Final = ("/audio/transcriptions", "/audio/translations", "/images/edits")
_STORED_RESPONSE: Final = re.compile(
    r"/(?:responses|chat/completions|interactions)/(?!compact$|input_tokens$)([^/]+)(?:/cancel)?$"
)
# Managing stored data runs no model.
_STORAGE: Final = re.compile(
    r"/(files|uploads|moderations|vector_stores|conversations|assistants|fileSearchStores)\b"
    r"|/threads(/[^/]+(/messages)?)?$"
)
_LLM_DATA: Final = re.compile(
    r"/(models|files|uploads|(messages/)?batches|responses|chat/completions|interactions|conversations"
    r"|vector_stores|assistants|threads|videos|containers|evals|skills|fine_tuning|operations"
    r"|cachedContents|tunedModels|fileSearchStores)(/|:|$)"
)
_MANAGEMENT: Final = re.compile(
    rf"{_BASE}(/projects/[^/]+/locations/[^/]+)?(/publishers/[^/]+)?{_LLM_DATA.pattern}"
)
_NO_USAGE: Final = re.compile(
    r"/(batches|videos|runs|audio/translations|realtime/.+)$|:(batchGenerateContent|predictLongRunning)$"
)
_BATCH: Final = re.compile(
    r"/(batches|batch/jobs|batchPredictionJobs|model-invocation-job)$|:batchGenerateContent$"
)
# Operations that run a model besides `_GENERATION` and `_EMBEDDING`.
_OTHER_GENERATION: Final = re.compile(
    rf"{_BASE}/((threads|evals)(/[^/]+)?/runs|videos(/[^/]+/remix)?|realtime/.+"
    r"|images/(generations|edits|variations)|audio/(speech|transcriptions|translations))"
)
# On an unknown host, these show that the body's `model` is an LLM's, even without a prompt.
_TAKES_MODEL: Final = re.compile(
    r"/(chat|generate|embed|rerank|ocr|videos|fine_tuning/jobs|(images|audio|realtime)/.+)$"
)
# These look like generations, but are free.
_FREE: Final = re.compile(r"/(moderations|threads/[^/]+/messages)$")
_PROMPT_FIELDS: Final = ("messages", "input", "prompt", "contents")
# Vertex AI, Bedrock, whose model may be an ARN with a slash, and Azure.
_MODEL_IN_PATH: Final = re.compile(
    r"/models/([^/]+):\w+$|/model/(.+)/(?:invoke|converse)[\w-]*$|/deployments/([^/]+)/"
)


def is_standard_model_call(method: str, path: str) -> bool:
    """Check for a generation or an embedding at a provider's usual path, which names no stored data."""
    is_known = _GENERATION.standard.fullmatch(path) or _EMBEDDING.standard.fullmatch(path)
    return method == "POST" and bool(is_known or _DECISIONS.fullmatch(path))


def listed_model(path: str) -> str | None:
    """Return the model that a GET of `path` describes, "" for the list of models, or else None."""
    match = _MODEL_LIST.fullmatch(path)
    return (match["model"] or "") if match else None


def is_standard_free_call(method: str, path: str) -> bool:
    """Check likewise for a call that counts tokens or lists models."""
    if method == "GET":
        return bool(_MODEL_LIST.fullmatch(path))
    return method == "POST" and bool(_TOKEN_COUNTING.standard.fullmatch(path))


@functools.lru_cache(256)
def _reports_usage(path: str) -> bool:
    return bool(_GENERATION.anywhere.search(path) or _EMBEDDING.anywhere.search(path))


@functools.lru_cache(256)
def counts_tokens(path: str) -> bool:
    """Check for a token counting endpoint, which is free and has a limit of its own."""
    return bool(_TOKEN_COUNTING.anywhere.search(path))


def manages_llm_data(path: str) -> bool:
    """Check for the usual path of an LLM provider's models, jobs or stored data. Other APIs use some too."""
    is_versioned = re.search(r"/(v\d\w*|openai)/", path)  # A plain /files is any API's.
    return bool(is_versioned and _MANAGEMENT.match(path)) or path.endswith("/models")


def needs_no_permit(method: str, path: str, *, is_llm_api: bool = False) -> bool:
    """Check for a request that counts tokens, lists models, or follows up on earlier work."""
    if stored_response_id(path):
        return True
    if method == "POST":
        # A caller whose budget is spent must still be able to cancel its work.
        return path.endswith("/cancel") or counts_tokens(path)
    # A gateway can put any prefix before the provider's path.
    return bool(is_llm_api and _LLM_DATA.search(path)) or is_standard_free_call(method, path)


def stored_response_id(path: str) -> str:
    """Return the ID of the earlier response that a request retrieves, updates or cancels."""
    match = _STORED_RESPONSE.search(path)
    return match[1] if match else ""


@functools.lru_cache(256)
def _is_free(path: str) -> bool:
    return bool(_FREE.search(path))


def runs_model(path: str, body: JsonObject) -> bool:
    """Check for a generation or an embedding. Hosts differ in their paths, so the body decides."""
    if counts_tokens(path) or _is_free(path):
        return False
    if _reports_usage(path) or path.endswith(_UPLOADS):
        return True
    has_prompt = any(field in body for field in _PROMPT_FIELDS)
    return has_prompt and ("max_tokens" in body or bool(model_name(path, body)))


@functools.lru_cache(256)
def creates_batch(path: str) -> bool:
    return bool(_BATCH.search(path))


def looks_like_generation(path: str, body: JsonObject) -> bool:
    """Check that a POST to an unknown host is an LLM call.

    Other APIs also have /messages, /batches, /deployments or a field called `model`.
    """
    if creates_batch(path):
        return "input_file_id" in body or manages_llm_data(path) or bool(model_in_path(path))
    if any(field in body for field in _PROMPT_FIELDS) and runs_model(path, body):
        return True
    if body.get("model") and (_reports_usage(path) or _TAKES_MODEL.search(path)):
        return True
    if model_in_path(path):
        return "/deployments/" not in path or "/openai/" in path
    is_standard = is_standard_model_call("POST", path) and not path.endswith(
        ("/messages", "/decisions")
    )
    return is_standard or bool(_OTHER_GENERATION.fullmatch(path))


@functools.lru_cache(256)
def embeds(path: str) -> bool:
    return bool(_EMBEDDING.anywhere.search(path)) or path.endswith("/embed")  # Cohere


def find_endpoint(path: str) -> Endpoint:
    if "/images/" in path:
        return Endpoint.IMAGES
    return Endpoint.DECISIONS if path.endswith("/decisions") else Endpoint.OTHER


def hides_cost(path: str, body: JsonObject) -> bool:
    """Check for a call that may cost money, and whose response would not report its usage."""
    if _reports_usage(path):
        return False
    if path.endswith("/audio/transcriptions"):
        return body.get("response_format") in ("text", "srt", "vtt") or not model_name(path, body)
    if path.endswith("/audio/speech"):
        return body.get("stream_format") != "sse"
    if "/images/" in path:
        return "gpt-image" not in model_name(path, body)
    if _NO_USAGE.search(path):
        return True
    return not (runs_model(path, body) or counts_tokens(path) or _STORAGE.search(path))


@functools.lru_cache(256)
def model_in_path(path: str) -> str:
    """Return the model or the deployment that a path names, or an empty string."""
    match = _MODEL_IN_PATH.search(path)
    return next(filter(None, match.groups())) if match else ""


def model_name(path: str, body: JsonObject) -> str:
    """Return the requested model, or an empty string."""
    return printable_name(as_text(body.get("model")) or model_in_path(path))


def printable_name(name: str) -> str:
    """Make a model's name safe for logs, and short enough for the cluster."""
    name = name[:MODEL_LENGTH_MAX]
    if not name.isprintable():
        name = "".join(each if each.isprintable() else "_" for each in name)
    return name if name.isascii() else name.encode()[:NAME_BYTES_MAX].decode(errors="ignore")
