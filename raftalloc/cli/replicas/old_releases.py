"""Find the replicas that are too old to run beside this release."""

from typing import TYPE_CHECKING

from raftalloc.errors import RaftallocError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from raftalloc.api.v1.admin_pb2 import StatusResponse


def describe_old_releases(statuses: Mapping[str, StatusResponse | RaftallocError]) -> str:
    """Return why these replicas cannot be upgraded one at a time, or "" if they can."""
    from raftalloc.core.model.rules import PREVIOUS_RELEASE, PREVIOUS_RULES  # Slow to import.

    old = sorted(
        f"{status.replica_id} runs {status.version} with rules version {_newest_rules(status)}"
        for status in statuses.values()
        if not isinstance(status, RaftallocError) and _newest_rules(status) < PREVIOUS_RULES
    )
    if not old:
        return ""
    return (
        f"{', '.join(old)}, but a rolling upgrade needs version {PREVIOUS_RULES}. "
        f"If they run {PREVIOUS_RELEASE}, first restart them with the {PREVIOUS_RELEASE} package "
        "and without RAFTALLOC_UPGRADE_RULES=hold"
    )


def _newest_rules(status: StatusResponse) -> int:
    # A held replica reports less than it supports, even while it applies newer rules.
    return max(status.rules_supported, status.rules_version)
