"""Find the allocators that the user is running on this machine."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from raftalloc.agent.host import process_start_ticks
from raftalloc.base.small_files import read_small_json
from raftalloc.config.clients import find_local_directory
from raftalloc.config.document import Document
from raftalloc.config.user import AllocatorRecord, load_allocator_records
from raftalloc.errors import ConfigError


def running_allocators() -> list[AllocatorRecord]:
    """Return the recorded allocators that are alive, and delete the records of the others."""
    running = []
    for record in load_allocator_records():
        if any(ticks and process_start_ticks(pid) == ticks for pid, ticks in record.processes):
            running.append(record)
        else:
            record.delete()
    return running


def running_clusters() -> list[str]:
    """Return the directories of the clusters that `raftalloc up` is running, sorted."""
    return sorted(each.directory for each in running_allocators() if each.kind == "cluster")


def running_config(directory: Path) -> str:
    """Return the configuration path of the cluster that is running in `directory`, or ""."""
    with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
        record = read_small_json(directory / "run.json")
        for row in record["replicas"].values():
            ticks = process_start_ticks(row["pid"])
            if ticks and ticks == row.get("started_ticks", ticks):
                return str(record["config"])
    return ""


def find_cluster_of(settings: str | Path) -> str:
    """Return the configuration path of a running cluster that includes a file, or ""."""
    wanted = Path(settings).resolve()
    for directory in (find_local_directory(), *map(Path, running_clusters())):
        if config := running_config(directory):
            with suppress(ConfigError):
                included = Document.read(config).values.get("include", [])
                names = included if isinstance(included, list) else [included]
                if any((Path(config).parent / str(name)).resolve() == wanted for name in names):
                    return config
    return ""
