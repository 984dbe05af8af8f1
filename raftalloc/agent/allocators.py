"""Find the allocators that the user is running on this machine."""

from __future__ import annotations

from raftalloc.agent.host import process_start_ticks
from raftalloc.config.user import AllocatorRecord, load_allocator_records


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
