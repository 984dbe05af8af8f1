"""Rate limits, budgets and billed usage for the OpenAI and Anthropic SDKs.

Only `transport`, `body`, `raised` and `nesting` know the HTTP library. `meter` is the entry point for another one.
"""

from raftalloc.integrations.llm.estimate import Tokens, estimate_tokens
from raftalloc.integrations.llm.transport import rate_limited

__all__ = ["Tokens", "estimate_tokens", "rate_limited"]
