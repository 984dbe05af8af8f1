"""Parse resource kind names, such as cpu and api_quota.openai."""

from collections.abc import Callable, Collection, Mapping
from typing import Any, Final

from raftalloc.core.model.quantities import BASE_KINDS, base_kind, is_valid_kind
from raftalloc.core.model.quotas.periods import COST, TOKENS, is_billed_kind
from raftalloc.core.model.resources.custom_kinds import OTHER_NAMES, is_custom_kind
from raftalloc.core.model.resources.gpu_models import MODEL_PREFIX, is_model_kind, to_model_kind
from raftalloc.core.model.resources.sum_kinds import is_sum_kind
from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import find_keyword, fold, suggest
from raftalloc.values.text import show

_NOT_OFFERED: Final = "is not a valid resource kind, as no node or provider has offered it"


def find_kind(name: object) -> str | None:
    """Return the canonical spelling of a built-in kind, `KIND.*` or `gpu:MODEL`, or else None."""
    if not isinstance(name, str):
        return None
    if is_valid_kind(name):
        return name
    if name.strip().lower().startswith(MODEL_PREFIX):
        kind = to_model_kind(name.partition(":")[2])
        return kind if is_model_kind(kind) else None
    base, dot, subtype = name.strip().partition(".")
    kind = f"{find_keyword(base, BASE_KINDS) or base}{dot}{subtype.lower()}"
    return kind if is_valid_kind(kind) or is_sum_kind(kind) else None


def parse_kind(name: object, field: str) -> str:
    """Return the canonical spelling of a resource kind. The error is for `<field>.<name>`."""
    if kind := find_kind(name):
        return kind
    if isinstance(name, str) and is_custom_kind(name.strip().lower()):
        return name.strip().lower()  # The server knows whether it is registered.
    shown = show(name)
    meant = next((kind for kind, names in OTHER_NAMES.items() if fold(shown) in names), shown)
    base = meant.partition(".")[0]
    hint = "" if "." in meant and find_kind(base) else suggest(base, BASE_KINDS)
    hint = _gpu_memory_hint(shown) or hint
    raise InvalidRequest(
        f"{field}.{shown}" if isinstance(name, str) else field,
        f"{shown} is not a valid resource kind",
        f"{hint}use one of {', '.join(BASE_KINDS)}, a subtype such as disk.nvme, or a custom kind "
        "(for GPU types, use gpu_models, or gpu:MODEL in a quota)",
    )


def refuse_sum(kind: str, field: str) -> None:
    """Raise InvalidRequest for a sum such as `disk.*`, in a field that is not a limit."""
    if is_sum_kind(kind):
        base = base_kind(kind)
        raise InvalidRequest(
            field,
            f"{kind} is the sum of {base} and its subtypes, which only a limit on what is held at once can name",
            f"name each kind separately, as {base} or {base}.NAME; `raftalloc node list` shows them",
        )


def _gpu_memory_hint(name: str) -> str:
    name = name.lower()
    is_meant = "vram" in name or (name.startswith("gpu") and "mem" in name)
    return "for GPU memory, request a size such as gpu=10Gi; otherwise " if is_meant else ""


def is_unregistered_kind(error: InvalidRequest) -> bool:
    """Return whether an error came from `check_registered`."""
    return _NOT_OFFERED in error.problem


def check_registered(kind: str, registered: Collection[str], field: str, hint: str = "") -> None:
    """Raise InvalidRequest for a custom kind that is not registered. `hint` ends the remedy."""
    if is_sum_kind(kind) and base_kind(kind) not in map(base_kind, registered):
        kind = base_kind(kind)
    if kind not in registered and is_custom_kind(kind):
        raise InvalidRequest(
            field,
            f"{kind} {_NOT_OFFERED}",
            f"{_gpu_memory_hint(kind) or suggest(kind, (*BASE_KINDS, *registered))}"
            f"use one of {', '.join(BASE_KINDS)}, or add it "
            f"with `raftalloc node register NAME {kind}=AMOUNT` (and --provider if it is cluster-wide){hint}",
        )


def parse_budget_kind(name: object, field: str) -> str:
    """Like `parse_kind`, but also accept `cost`, `tokens` and `tokens.PROVIDER`."""
    base, dot, provider = name.strip().partition(".") if isinstance(name, str) else ("", "", "")
    kind = f"{find_keyword(base, (COST, TOKENS)) or base}{dot}{provider}"
    if is_billed_kind(kind) and kind.isprintable():
        return kind
    try:
        return parse_kind(name, field)
    except InvalidRequest as error:
        remedy = f"{error.remedy}; a budget can also be on cost, tokens or tokens.PROVIDER"
        raise InvalidRequest(error.field, error.problem, remedy) from None


def by_kind(
    table: Mapping[str, Any], field: str, parse: Callable[[object, str], str] = parse_kind
) -> dict[str, Any]:
    """Key a table by canonical kind.

    Nested tables hold subtypes, because that is how TOML reads an unquoted `disk.nvme = 1`.
    """
    values: dict[str, Any] = {}
    for name, entry in table.items():
        pairs = [(name, entry)]
        if isinstance(entry, Mapping) and entry:
            pairs = [(f"{name}.{subtype}", value) for subtype, value in entry.items()]
        for spelling, value in pairs:
            kind = parse(spelling, field)
            if kind in values:
                raise InvalidRequest(
                    f"{field}.{kind}", "is specified twice", "specify each kind once"
                )
            values[kind] = value
    return values
