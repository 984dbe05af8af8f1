"""Choose the header in which a provider's API takes its key."""

import functools
import re
from typing import Final

from raftalloc.integrations.llm.providers import ANTHROPIC, AZURE, GEMINI, find_provider

BEARER: Final = "authorization"
ACCESS_TOKEN_PREFIXES: Final = ("eyJ", "ya29.", "sk-ant-oat")
"""The OAuth tokens of Microsoft, Google and Anthropic, which none of them takes as an API key."""
_OPENAI_PATH: Final = re.compile(r"/openai/|/(chat/completions|embeddings)$")


@functools.lru_cache(256)
def choose_key_headers(
    host: str, path: str, used: str, *, is_access_token: bool
) -> tuple[str, ...]:
    """Return the lowercase headers for the key of a call whose caller authenticated in `used`."""
    provider = find_provider(host, path)
    needed = provider.key_header
    if is_access_token or (provider in (GEMINI, ANTHROPIC) and _OPENAI_PATH.search(path)):
        needed = BEARER
    if re.fullmatch(AZURE.host, host) and not path.startswith("/openai/"):
        # Foundry also takes a key as a bearer token.
        return (BEARER if used == BEARER else needed,)
    is_google = provider is GEMINI or host.endswith(".googleapis.com")
    if is_google or (provider.host and re.fullmatch(provider.host, host)):
        return (needed,)
    # Another host may be a gateway that wants the caller's header. Some reject a second one, so only a
    # header that is unusual for the API gets one.
    if used in (needed, BEARER, AZURE.key_header) or provider is AZURE or is_access_token:
        return (used,)
    return (used, needed)
