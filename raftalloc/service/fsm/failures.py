"""Describe an exception in the state machine, naming the objects that were being processed.

The objects come from the local variables in the traceback. That covers every timer and scheduling
pass, and costs nothing until something fails.
"""

import traceback
from typing import TYPE_CHECKING, Final

from raftalloc.core.model.commands import Allocate, Command
from raftalloc.core.model.events import Event, Queued
from raftalloc.core.preemption import over_quota
from raftalloc.core.quota import adjustment, burst
from raftalloc.core.state.queue.pending import PendingRequest
from raftalloc.core.state.reservations.table import Reservation
from raftalloc.core.state.root import State
from raftalloc.core.state.throttle.limits import Provider
from raftalloc.errors import ReplicaFailed

if TYPE_CHECKING:
    from collections.abc import Iterator

SUBJECTS_MAX: Final = 4
PROCEDURE: Final = 'see "Recovery mode" in the runbook'
_ID_NAMES: Final = ("allocation_id", "request_id", "reservation_id")
_QUOTA_MODULES: Final = (adjustment.__name__, burst.__name__, over_quota.__name__)
"""Modules in which an argument named `row` is a quota."""


class EntryFailed(ReplicaFailed):
    """Applying an entry raised an exception: a bug that every replica will hit at that entry."""

    def __init__(self, index: int, cause: BaseException) -> None:
        self.index = index
        self.problem = f"cannot apply log entry {index}: {describe_failure(cause)}"
        super().__init__(
            f"{self.problem}; if every replica stops at this entry, start them with "
            f"RAFTALLOC_RECOVERY_PAUSE_AT={index}, remove the cause, and run "
            f"`raftalloc admin resume` or `manager.resume_scheduling()` ({PROCEDURE})"
        )


class EncodingFailed(ReplicaFailed):
    """The events of an entry could not be encoded. Its callers may already have their replies."""

    def __init__(self, index: int, cause: BaseException) -> None:
        self.index = index
        self.__cause__ = cause
        super().__init__(
            f"cannot store the events of log entry {index}: {describe_failure(cause)}; install a "
            "fixed version, because skipping this entry could lose acknowledged writes"
        )


def describe_failure(error: BaseException) -> str:
    """Return the exception's type and text, and the objects concerned, outermost first."""
    text = f"{type(error).__name__}: {error}"
    try:
        subjects = list(dict.fromkeys(filter(None, _find_subjects(error))))
    except Exception:  # noqa: BLE001 - a half-updated state must not hide the original error
        return text
    # "a timer of reservation 7" makes "reservation 7" redundant.
    subjects = [
        each for each in subjects if not any(other.endswith(f" {each}") for other in subjects)
    ]
    return f"{text} (while processing {', '.join(subjects[:SUBJECTS_MAX])})" if subjects else text


def _find_subjects(error: BaseException) -> Iterator[str]:
    for frame, _ in traceback.walk_tb(error.__traceback__):
        variables = frame.f_locals
        code = frame.f_code
        state = variables.get("state")
        if not isinstance(state, State):
            continue
        # Other variables than the arguments may be left over from a finished loop.
        for name in code.co_varnames[: code.co_argcount]:
            is_quota = name == "row" and frame.f_globals["__name__"] in _QUOTA_MODULES
            yield _describe_argument(state, "quota" if is_quota else name, variables.get(name))


def _describe_argument(state: State, name: str, value: object) -> str:
    match name, value:
        case "timer", (_, _, int() as subject):
            return f"a timer of {_describe_id(state, subject) or subject}"
        case "timer", (_, _, str() as subject):
            return f"a timer of {'node' if state.fleet.row(subject) >= 0 else 'quota'} {subject}"
        case "quota", int() as row:
            return f"quota {state.quotas.names[row]}"
        case "quota", str() as quota:
            return f"quota {quota}"
        case "node_id", str() as node_id:
            return node_id and f"node {node_id}"
        case _, int() as subject_id if name in _ID_NAMES:
            return _describe_id(state, subject_id)
        case _, PendingRequest(queued=queued) | (Queued() as queued):
            return _describe_id(state, queued.request_id)
        case _, Reservation(event=event):
            return _describe_id(state, event.reservation_id)
        case _, Provider(name=provider):
            return f"rate limit {provider}"
        case _, Allocate(agent_id=agent_id):
            return f"a new request of agent {agent_id}"
    return _describe_record(state, value) if isinstance(value, Command | Event) else ""


def _describe_record(state: State, record: object) -> str:
    """Describe a command or event by its type and the first object that it refers to."""
    for name in (*_ID_NAMES, "node_id", "quota", "name"):
        if value := getattr(record, name, None):
            subject = _describe_argument(state, name, value) or value
            return f"{type(record).__name__} for {subject}"
    return type(record).__name__


def _describe_id(state: State, subject_id: int) -> str:
    if pending := state.queue.requests.get(subject_id):
        return f"request {subject_id} of agent {pending.queued.agent_id}"
    if (row := state.allocations.row(subject_id)) >= 0:
        agent_id = state.strings.text(state.allocations.get(row, "agent"))
        return f"allocation {subject_id} of agent {agent_id}"
    if reservation := state.reservations.by_id.get(subject_id):
        return f"reservation {reservation.group_id}"
    if subject_id in state.templates.by_id:
        return f"reservation {subject_id}"
    return f"budget delegation {subject_id}" if subject_id in state.delegations.by_id else ""
