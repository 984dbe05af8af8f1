"""The rules that differ between providers, with their sources.

A request belongs to the first provider whose host or path it matches. The path identifies a
provider behind a gateway.
"""

import enum
import functools
import re
from dataclasses import dataclass, replace
from typing import Final


class OutputLimit(enum.Enum):
    """How a request's output limit, such as `max_tokens`, counts against a token rate."""

    IGNORED = enum.auto()  # Output counts as it is generated.
    RESERVED = enum.auto()  # It counts on arrival, and the unused part is returned.
    MINIMUM = enum.auto()  # The call counts as at least this many tokens.
    ADDED = enum.auto()  # The call counts as at least this many tokens plus its prompt.


class ErrorFormat(enum.Enum):
    """Where a provider's SDKs look for the code and the message of an error."""

    OPENAI = enum.auto()  # `error.code` and `error.message`
    GOOGLE = enum.auto()  # `error.status` and `error.message`
    AWS = enum.auto()  # the header `x-amzn-errortype`, and `message`


@dataclass(frozen=True, slots=True)
class Provider:
    """One provider's rules. The patterns are regular expressions, and an empty one matches nothing.

    Attributes:
        host: Matches the whole host name.
        path: Matches a part of the URL path.
        counts_output: Whether output counts against the rate of total tokens.
        counts_cache_reads: Matches a part of the name of each model whose cached input counts.
        output_weights: Pairs of a pattern for a part of a model's name, and the times that each of its
            output tokens counts in the end. The first match applies, and the default is 1.
        limits_per_model: Whether a 429 covers only the requested model, even if it names none.
        key_header: The header in which its own API takes a key.
        rejected_key: Matches the start of the type, a reason or the message of a 400 or 403 that is
            about the API key. A 401 always is.
    """

    host: str = ""
    path: str = ""
    output_limit: OutputLimit = OutputLimit.MINIMUM
    counts_output: bool = True
    counts_cache_reads: str = "^"
    output_weights: tuple[tuple[str, int], ...] = ()
    limits_per_model: bool = True
    key_header: str = "authorization"
    rejected_key: str = ""
    error_format: ErrorFormat = ErrorFormat.OPENAI


# Counting and 429: https://developers.openai.com/api/docs/guides/rate-limits
# Key and format: `_make_status_error` in openai/_client.py
OPENAI: Final = Provider(host=r"(.+\.)?api\.openai\.com")

# Counting and 429: https://learn.microsoft.com/en-us/azure/ai-services/openai/how-to/quota
# Key and format: openai/lib/azure.py inherits OpenAI's.
AZURE: Final = Provider(
    host=r".+\.(openai|cognitiveservices|services\.ai)\.azure\.com",
    path=r"^/openai/(?!v1/)",  # Groq and others also serve /openai/v1.
    output_limit=OutputLimit.ADDED,
    key_header="api-key",
)

# Counting and 429: https://platform.claude.com/docs/en/api/rate-limits
# Key: https://platform.claude.com/docs/en/api/errors
# Format: anthropic/types/shared/error_response.py, which adds `type` to OpenAI's.
ANTHROPIC: Final = Provider(
    host=r"api\.anthropic\.com",
    path=r"/publishers/anthropic/",  # Vertex AI
    output_limit=OutputLimit.IGNORED,
    counts_cache_reads=r"claude-3-(5-)?haiku",
    key_header="x-api-key",
)

# Counting and 429: https://ai.google.dev/gemini-api/docs/rate-limits
# Cached input: https://ai.google.dev/gemini-api/docs/generate-content/caching
# Key: the reasons are in https://github.com/googleapis/googleapis/blob/master/google/api/error_reason.proto.
#   The messages come without one, and are known only from users' reports.
# Format: `APIError` in google/genai/errors.py
GEMINI: Final = Provider(
    host=r"generativelanguage\.googleapis\.com",
    path=(
        r"/v1beta/(models|openai)\b|/v1\w*/interactions\b"
        r"|:(generateContent|streamGenerateContent|embedContent|batchEmbedContents|countTokens)$"
    ),
    output_limit=OutputLimit.IGNORED,
    counts_output=False,
    key_header="x-goog-api-key",
    rejected_key=(
        r"API_KEY_|CONSUMER_SUSPENDED|API key (expired|not valid)|Please pass a valid API key"
        r"|Your API key was reported as leaked"
    ),
    error_format=ErrorFormat.GOOGLE,
)

# Counting: "How Quota Reservation Works" in
#   https://github.com/aws/agent-toolkit-for-aws/blob/main/skills/core-skills/amazon-bedrock/references/quota-health.md
# Output weights: the same section applies the "burndown rate" at settlement only. The rates are known only from
#   quotations of https://docs.aws.amazon.com/bedrock/latest/userguide/quotas-token-burndown.html, from late 2026.
# 429: https://docs.aws.amazon.com/bedrock/latest/userguide/quotas-runtime.html
# Key: the types are in https://docs.aws.amazon.com/bedrock/latest/userguide/troubleshooting-api-error-codes.html.
#   `AccessDeniedException` also denies a single model, so its message decides. The messages are known only from
#   users' reports, such as https://github.com/anomalyco/opencode/issues/47073.
# Format: `RestJSONParser` in botocore/parsers.py
BEDROCK: Final = Provider(
    host=r"bedrock-runtime[\w.-]*\.(amazonaws\.com|api\.aws)",
    path=r"/model(/[^/]+){1,3}/(converse|invoke|count-tokens)",
    output_limit=OutputLimit.RESERVED,
    counts_cache_reads="",
    output_weights=(
        (r"claude-[a-z]+-4-8\b", 15),
        (r"claude-(opus-5(-5)?|sonnet-5|fable-5-[12])\b(?!-\d\b)|gpt-5\.6-(sol|terra|luna)", 10),
        (r"claude-(3|[a-z]+-4)\b", 5),
    ),
    rejected_key=(
        r"InvalidClientTokenId|IncompleteSignature|Authentication failed|Invalid API Key format"
        r"|Bearer Token has expired|The security token included in the request is"
        r"|User: \S+ is not authorized to perform: bedrock:CallWithBearerToken"
    ),
    error_format=ErrorFormat.AWS,
)

# Counting and 429: https://openrouter.ai/docs/api_reference/limits. It has no token rates, and its own request
#   limits cover the account. That one model's 429 names the model is known only from users' reports.
# Key and format: https://openrouter.ai/docs/api/reference/errors-and-debugging
OPENROUTER: Final = Provider(
    host=r"(.+\.)?openrouter\.ai", output_limit=OutputLimit.IGNORED, limits_per_model=False
)

# Any other host is assumed to count like the API that it imitates, and to have one limit for all models.
ANTHROPIC_COMPATIBLE: Final = replace(ANTHROPIC, host="", path="/messages$", limits_per_model=False)
# Charging for an unused output limit is OpenAI's own policy, which a self-hosted server does not share.
OPENAI_COMPATIBLE: Final = replace(
    OPENAI, host="", output_limit=OutputLimit.RESERVED, limits_per_model=False
)

_OPENAI_GATEWAY: Final = replace(OPENAI_COMPATIBLE, output_limit=OPENAI.output_limit)

_PROVIDERS: Final = (BEDROCK, GEMINI, OPENROUTER, OPENAI, ANTHROPIC, ANTHROPIC_COMPATIBLE, AZURE)
_LLM_SDK: Final = re.compile(
    r"(OpenAI|Anthropic|Groq)\w*/Python|^Agents/Python"
    r"|^(google-genai-sdk|litellm|pydantic-ai)/|^langchain[\w-]*-(openai|anthropic)"
)
_OPENAI_MODEL: Final = re.compile(r"(openai/|ft:)?(gpt-\d|chatgpt-|o\d)")


@functools.lru_cache(256)
def find_provider(host: str, path: str) -> Provider:
    """Return the rules for a request to a lowercase host name and a decoded path."""
    # Azure serves Claude under Anthropic's rules:
    # https://learn.microsoft.com/en-us/azure/foundry/foundry-models/concepts/claude-models-quotas-limits
    if path.startswith("/anthropic/") and re.fullmatch(AZURE.host, host):
        return ANTHROPIC
    for provider in _PROVIDERS:
        if provider.host and re.fullmatch(provider.host, host):
            return provider
        if provider.path and re.search(provider.path, path):
            return provider
    return OPENAI_COMPATIBLE


@functools.lru_cache(256)
def is_llm_api(host: str, user_agent: str) -> bool:
    """Check for a known provider's lowercase host name, or for an LLM SDK, which may call a gateway."""
    is_provider = any(each.host and re.fullmatch(each.host, host) for each in _PROVIDERS)
    return is_provider or bool(_LLM_SDK.search(user_agent))


def find_named_provider(name: str, path: str, model: str) -> Provider:
    """Return the rules for a proxy upstream that only its name can identify, such as a gateway."""
    if "azure" in name.lower() and path.startswith("/openai/"):
        return AZURE
    # The name alone may only describe the API of a self-hosted server.
    if "openai" in name.lower() and _OPENAI_MODEL.match(model):
        return _OPENAI_GATEWAY
    return OPENAI_COMPATIBLE
