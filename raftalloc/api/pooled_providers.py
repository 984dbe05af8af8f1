"""The notice that providers of one plain kind serve the same requests."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Final

_NAMES_MAX: Final = 3


def describe_pooling(
    provider: str, new_kinds: Iterable[str], kinds_by_provider: Mapping[str, Collection[str]]
) -> Iterator[str]:
    """Yield a note for each plain kind that a provider starts to offer beside another provider.

    Numbered providers, such as `llm` and `llm-2`, are meant to be pooled.
    """
    for kind in sorted(new_kinds):
        others = [
            name
            for name, kinds in kinds_by_provider.items()
            if _stem(name) != _stem(provider) and kind in kinds
        ]
        if others and "." not in kind:
            names = ", ".join(others[:_NAMES_MAX]) + (", ..." if others[_NAMES_MAX:] else "")
            yield (
                f"{provider} is pooled with {names}: a request for {kind} may be charged to any of "
                f"them. If they cannot replace each other, give each a subtype ({kind}.NAME); "
                "a request can also name one (provider= or --provider)"
            )


def _stem(name: str) -> str:
    return re.sub(r"-[0-9]+$", "", name)
