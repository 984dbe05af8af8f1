"""Track how a replacement is counted while its original lasts.

The provider amounts that both have count once, as in `State.supplied_parts`. The rest of the replacement is used
capacity without an owner, because budgets charge only the original. For that reason it also leaves its reservation's
undrawn capacity alone, which the quota pays for.
"""

from collections.abc import Collection, Mapping
from itertools import compress
from typing import Any

import numpy as np

from raftalloc.analytics.rollups.frames import Array, Columns, Names
from raftalloc.analytics.rollups.measures import AGENT, PATH, WORKFLOW
from raftalloc.core.model.rules import RULES_4, RULES_13, RULES_14


class Migrations:
    """The migrations in progress.

    Attributes:
        is_charged_once: Whether shared amounts count once; see `set_rules`.
        is_overlap_free: Whether a replacement has no owner until its original ends.
        is_drawn_once: Whether only the original counts as drawn from a reservation.
        originals: The ID of each original, by the ID of its replacement.
        shared: The kinds that are charged to the original, by the ID of its replacement.
        ownerless: The IDs of the replacements that are posted without an owner.
        undrawn: Those of them that are posted without a reservation.
    """

    def __init__(self) -> None:
        self.is_charged_once = self.is_overlap_free = self.is_drawn_once = False
        self.originals: dict[int, int] = {}
        self.shared: dict[int, tuple[str, ...]] = {}
        self.ownerless: set[int] = set()
        self.undrawn: set[int] = set()

    def set_rules(self, version: int) -> None:
        """Count as the releases with these rules do, because all replicas must agree."""
        self.is_charged_once = version >= RULES_4
        self.is_overlap_free = version >= RULES_13
        self.is_drawn_once = version >= RULES_14

    def disown(self, replacement_ids: Collection[int]) -> None:
        self.ownerless.update(replacement_ids)
        if self.is_drawn_once:
            self.undrawn.update(replacement_ids)

    def find_ownerless(self, rows: Columns) -> Array:
        """Return a mask of the allocation rows that are billed to no one."""
        return np.isin(rows["allocation_id"], list(self.ownerless))

    def without_owners(self, rows: Columns, names: Names) -> Columns:
        """Return allocation rows in which the ownerless ones name no quota, agent or workflow."""
        if not self.ownerless:
            return rows
        is_ownerless = self.find_ownerless(rows)
        blanks = {PATH: names[()], AGENT: names[""], WORKFLOW: names[""]}
        owners = {name: np.where(is_ownerless, code, rows[name]) for name, code in blanks.items()}
        is_undrawn = np.isin(rows["allocation_id"], list(self.undrawn))
        return rows | owners | {"reservation_id": np.where(is_undrawn, 0, rows["reservation_id"])}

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
        self.ownerless.discard(replacement_id)
        self.undrawn.discard(replacement_id)

    def save(self) -> dict[str, Any]:
        return {
            "is_charged_once": self.is_charged_once,
            "is_overlap_free": self.is_overlap_free,
            "is_drawn_once": self.is_drawn_once,
            "ownerless": sorted(self.ownerless),
            "undrawn": sorted(self.undrawn),
            "originals": sorted(self.originals.items()),
            "shared": sorted(self.shared.items()),
        }

    def load(self, saved: Mapping[str, Any]) -> None:
        self.is_charged_once = saved.get("is_charged_once", False)
        self.is_overlap_free = saved.get("is_overlap_free", False)
        self.is_drawn_once = saved.get("is_drawn_once", False)
        self.ownerless = set(saved.get("ownerless", ()))
        self.undrawn = set(saved.get("undrawn", ()))
        self.originals = dict(saved.get("originals", ()))
        self.shared = dict(saved.get("shared", ()))
