"""The labels that say whose job an allocation is, and their columns in listings.

Labels:
    `run.user`: The Unix user.
    `run.program`: The command's name, such as `python`.
    `run.script`: The name of the existing file or the `-m` module that Python, a shell, Node.js, Julia, R,
        Ruby, Perl or Lua runs, also through a launcher such as `env`, `uv` or `torchrun`.
"""

import os
import pwd
from pathlib import PurePath
from typing import TYPE_CHECKING, Final

from raftalloc.api.labels import PROJECT_LABEL
from raftalloc.cli.job.script import find_script
from raftalloc.client.handles.holders import format_age
from raftalloc.core.model.default_agents import PROGRAM_LABEL

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.api.v1 import allocator_pb2, types_pb2

USER: Final = "run.user"
PROGRAM: Final = PROGRAM_LABEL
SCRIPT: Final = "run.script"
_LABELS_MAX: Final = 16
_LENGTH_MAX: Final = 64
"""At four bytes a character, this is the longest value that the cluster accepts."""


def add_job_labels(request: allocator_pb2.AllocateRequest, command: Sequence[str]) -> None:
    """Add the labels that are not set and fit.

    Other arguments are left out. They may hold secrets, and labels divide the queue into buckets.
    """
    labels = request.terms.labels
    texts = {USER: _user_name(), PROGRAM: PurePath(command[0]).name, SCRIPT: find_script(command)}
    for key, text in texts.items():
        if text and key not in labels and len(labels) < _LABELS_MAX:
            labels[key] = "".join(c if c.isprintable() else "?" for c in text[:_LENGTH_MAX])


def describe_program(allocation: types_pb2.Allocation) -> str:
    """Return a job's program and script, such as `python train.py`, or ""."""
    return " ".join(filter(None, map(allocation.labels.get, (PROGRAM, SCRIPT))))


def job_columns(allocations: Sequence[types_pb2.Allocation]) -> dict[str, list[str]]:
    """Return the cells by column name, or no columns if none of the allocations is a job."""
    columns = {
        name: [allocation.labels.get(key, "-") for allocation in allocations]
        for name, key in (("USER", USER), ("PROGRAM", PROGRAM), ("PROJECT", PROJECT_LABEL))
        if any(key in allocation.labels for allocation in allocations)
    }
    if "PROGRAM" in columns:
        columns["PROGRAM"] = [describe_program(allocation) or "-" for allocation in allocations]
    if "PROJECT" in columns and any(allocation.granted_ms for allocation in allocations):
        columns["AGE"] = list(map(format_age, allocations))
    return columns


def _user_name() -> str:
    try:
        return pwd.getpwuid(os.getuid()).pw_name
    except KeyError:  # Containers often run as a user without an entry.
        return str(os.getuid())
