"""Rate limits for the OpenAI and Anthropic SDKs. Needs the `llm` extra."""

from raftalloc.integrations.llm.estimate import Tokens, estimate_tokens

try:
    from raftalloc.integrations.llm.transport import rate_limited
except ModuleNotFoundError as error:
    if error.name != "httpx2":
        raise
    raise ModuleNotFoundError(
        f"{__name__} needs httpx2; install it with: pip install 'raftalloc[llm]'", name="httpx2"
    ) from None

__all__ = ["Tokens", "estimate_tokens", "rate_limited"]
