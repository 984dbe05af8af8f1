"""Advise a request that lacks a GPU which the process of a lost grant keeps."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftalloc.api.v1 import types_pb2

_GPU_FIELDS: Final = ("resources.gpu", "gpu_models")
_SET_WAIT: Final = "set `wait` to queue the request"
_UNTIL: Final = "until that process has left its GPU or another GPU is free"


def advise_on_kept_cards(field: str, remedy: str, holders: types_pb2.Holders) -> str:
    """Replace the remedy for a lack of GPUs, since a smaller request or another model may not help."""
    if not (holders.kept_cards and field in _GPU_FIELDS):
        return remedy
    return (
        f"{_SET_WAIT if remedy.startswith(_SET_WAIT) else 'wait'} {_UNTIL}; otherwise add capacity"
    )
