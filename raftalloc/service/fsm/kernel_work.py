"""Count the commands of an entry that are a reason to load or compile the fast-path kernel.

The renewals of separate holders are none. Their RPCs cost far more than their decisions, and after a restart,
loading the kernel would delay them.
"""

from typing import TYPE_CHECKING, Final

import numpy as np

from raftalloc.core.encoding.blocks import COMMANDS, CommandColumns
from raftalloc.core.fastpath.job_arrays import count_requested
from raftalloc.core.fastpath.runner import RUN_MIN, is_batch
from raftalloc.core.model.commands import Release, Renew

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftalloc.core.model.commands import CommandEnvelope

BULK_RENEWALS_MIN: Final = 100
"""So many renewals of one session in one entry are a bulk renewal."""
SESSIONLESS_RENEWALS_MIN: Final = 1_000
"""The same without a session, where the entry does not show how many callers sent them."""


def count_kernel_work(envelopes: Sequence[CommandEnvelope]) -> int:
    """Return the requested members, releases and bulk renewals, or 0 if they are too few for a batch."""
    if not is_batch(envelopes):
        return 0
    total = count_requested(envelopes)
    if isinstance(envelopes, CommandColumns):
        total += envelopes.commands.type_ids.count(COMMANDS.type_ids[Release])
        total += _count_bulk_renewals(envelopes)
    return total if total >= RUN_MIN else 0


def _count_bulk_renewals(envelopes: CommandColumns) -> int:
    is_renewal = np.frombuffer(envelopes.commands.type_ids, np.uint8) == COMMANDS.type_ids[Renew]
    if is_renewal.sum() < BULK_RENEWALS_MIN:
        return 0
    sessions, counts = np.unique(
        envelopes.origins.column("session")[is_renewal], return_counts=True
    )
    minimums = np.where(sessions == 0, SESSIONLESS_RENEWALS_MIN, BULK_RENEWALS_MIN)
    return int(counts[counts >= minimums].sum())
