"""The failed victim searches that wait for a change (see `preemption.search_times`)."""

from dataclasses import dataclass, field


@dataclass(slots=True)
class DormantSearches:
    """The time of each one's last run, by request ID and by the row of an exceeded quota."""

    requests: dict[int, int] = field(default_factory=dict)
    overruns: dict[int, int] = field(default_factory=dict)

    def any(self) -> bool:
        return bool(self.requests or self.overruns)
