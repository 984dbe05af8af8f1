"""Advise a request that lacks a GPU which is cordoned, or which the process of a lost grant keeps."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2

_GPU_FIELDS: Final = ("resources.gpu", "gpu_models")
_SET_WAIT: Final = "set `wait` to queue the request"


def advise_on_kept_cards(field: str, remedy: str, holders: types_pb2.Holders) -> str:
    """Replace the remedy for a lack of GPUs, since a smaller request or another model may not help."""
    if not (holders.kept_cards and field in _GPU_FIELDS):
        return remedy
    wait = _SET_WAIT if remedy.startswith(_SET_WAIT) else "wait"
    # The other sentences have words after the process's name, so no name can pass for a cordon.
    only_cordons = all(each.endswith(" cordoned") for each in holders.kept_cards)
    change = "an operator uncordons a GPU" if only_cordons else "that process has left its GPU"
    return f"{wait} until {change} or another GPU is free; otherwise add capacity"
