"""The file in which the exporter keeps its position, since a webhook cannot."""

import fcntl
import hashlib
import json
import os
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Final

from raftalloc.base.small_files import read_small, replace_file
from raftalloc.errors import InvalidRequest
from raftalloc.integrations.export.log import Cursor
from raftalloc.integrations.export.runner import DestinationUnavailable

_BYTES_MAX: Final = 64 << 20
_OTHER_FILE: Final = "give another file with --state"


@dataclass(slots=True)
class State:
    """The exporter's position, and the alerts that it must not repeat.

    Attributes:
        outbox: The bodies that are yet to be posted, in order. They cover the log up to `cursor`.
        refusals: For each budget whose refusal was reported, the end of that period.
        ongoing: For each blocked provider, lost node and reservation at risk, the reported causes.
        quiet_tokens: The IDs of the tokens that were reported, or that never had a week left.
    """

    cluster_id: str
    cursor: Cursor
    outbox: list[str] = field(default_factory=list)
    refusals: dict[str, int] = field(default_factory=dict)
    ongoing: dict[str, list[str]] = field(default_factory=dict)
    quiet_tokens: list[int] = field(default_factory=list)


def default_path(cluster_id: str, url: str) -> Path:
    """Return a file of its own for each cluster and webhook."""
    base = os.environ.get("XDG_STATE_HOME", "")
    directory = Path(base if os.path.isabs(base) else os.path.expanduser("~/.local/state"))
    digest = hashlib.sha256(f"{cluster_id} {url}".encode()).hexdigest()
    return directory / "raftalloc" / f"webhook-{digest[:16]}.json"


class StateFile:
    """A state file, locked against other exporters until it is closed."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._lock = open(f"{path}.lock", "ab")  # noqa: SIM115 - held until `close`
        except OSError as error:
            problem = f"cannot write {path}: {error.strerror}"
            raise InvalidRequest("state", problem, _OTHER_FILE) from error
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            self.close()
            problem = f"another exporter is using {path}"
            raise InvalidRequest("state", problem, f"stop it, or {_OTHER_FILE}") from None

    def close(self) -> None:
        self._lock.close()

    def load(self, cluster_id: str) -> State | None:
        """Return the saved state, or None before the first run."""
        try:
            content = read_small(self._path, _BYTES_MAX)
        except FileNotFoundError:
            return None
        except OSError as error:
            problem = f"cannot read {self._path}: {error.strerror}"
            raise InvalidRequest("state", problem, _OTHER_FILE) from error
        if not content:
            return None
        remedy = f"{_OTHER_FILE}, or delete it to start at the present"
        try:
            values = json.loads(content)
            state = State(**values | {"cursor": Cursor(**values["cursor"])})
        except ValueError, KeyError, TypeError:
            problem = f"{self._path} is not a state file of `export webhook`"
            raise InvalidRequest("state", problem, remedy) from None
        if state.cluster_id != cluster_id:
            problem = f"{self._path} belongs to cluster {state.cluster_id!r}, not to {cluster_id!r}"
            raise InvalidRequest("state", problem, remedy)
        return state

    def save(self, state: State) -> None:
        try:
            replace_file(self._path, json.dumps(asdict(state)).encode(), mode=0o600)
        except OSError as error:
            raise DestinationUnavailable(f"cannot write {self._path}: {error.strerror}") from error
