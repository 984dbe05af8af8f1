"""Track the provider amounts that a replacement shares with its original.

The original alone is charged for them until it ends, as in `State.supplied_parts`.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import compress
from typing import Any

import numpy as np

from raftalloc.analytics.rollups.frames import Columns, Names
from raftalloc.core.model.rules import RULES_4


class Migrations:
    """The migrations in progress.

    Attributes:
        is_charged_once: Whether shared amounts count once; see `set_rules`.
        originals: The ID of each original, by the ID of its replacement.
        shared: The kinds that are charged to the original, by the ID of its replacement.
    """

    def __init__(self) -> None:
        self.is_charged_once = False
        self.originals: dict[int, int] = {}
        self.shared: dict[int, tuple[str, ...]] = {}

    def set_rules(self, version: int) -> None:
        """Count once from rules 4 on. Earlier releases count twice, and all replicas must agree."""
        self.is_charged_once = version >= RULES_4

    def without_shared(self, rows: Columns, names: Names) -> Columns:
        """Return allocation rows whose demand and sites omit the shared kinds."""
        if not self.shared:
            return rows
        ids = rows["allocation_id"]
        demands, sites = rows["demand"].copy(), rows["sites"].copy()
        for row in np.flatnonzero(np.isin(ids, list(self.shared))).tolist():
            shared = self.shared[ids.item(row)]
            is_kept = [kind not in shared for kind, _ in names.decoded[demands[row]]]
            for column in (demands, sites):
                column[row] = names[tuple(compress(names.decoded[column[row]], is_kept))]
        return rows | {"demand": demands, "sites": sites}

    def forget(self, replacement_id: int) -> None:
        self.originals.pop(replacement_id, None)
        self.shared.pop(replacement_id, None)

    def save(self) -> dict[str, Any]:
        return {
            "is_charged_once": self.is_charged_once,
            "originals": sorted(self.originals.items()),
            "shared": sorted(self.shared.items()),
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        self.is_charged_once = saved.get("is_charged_once", False)
        self.originals = dict(saved.get("originals", ()))
        self.shared = dict(saved.get("shared", ()))
