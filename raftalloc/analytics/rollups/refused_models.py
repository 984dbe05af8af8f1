"""Count the calls that were refused for their model: it has no price, or is not on a quota's list.

Their events name no caller, so it is read from the command. The blocker has the type of a provider that takes
no calls, which earlier releases can also describe.
"""

import shlex
from collections.abc import Sequence
from typing import Final

from raftalloc.analytics.rollups.facts import Facts
from raftalloc.analytics.rollups.labels import Labels
from raftalloc.analytics.rollups.measures import BLOCKER, REJECTIONS
from raftalloc.core.codec import entries
from raftalloc.core.model.events import Refused
from raftalloc.core.model.rejections import MODEL_NOT_ALLOWED, UNPRICED_MODEL
from raftalloc.core.model.scheduling.blockers import PROVIDER_HEALTH, SCOPE_SEPARATOR, Blocker
from raftalloc.core.model.throttling.throttle import MODEL_PREFIX, AcquirePermit, Caller, DrawRate

_CODES: Final = (UNPRICED_MODEL, MODEL_NOT_ALLOWED)


def count_refused_models(
    at_ms: int, block: entries.Block, rejections: Sequence[Refused], labels: Labels, facts: Facts
) -> None:
    if not (block.entry and any(each.code in _CODES for each in rejections)):
        return
    envelopes = entries.decode_entry(block.entry).envelopes
    causes = entries.event_causes(block.events, Refused)
    for event, cause in zip(rejections, causes, strict=True):
        if event.code not in _CODES or cause < 0:
            continue
        if isinstance(command := envelopes[cause].command, DrawRate | AcquirePermit):
            caller = command.caller
            name = labels.admissions[BLOCKER].admit(_name(event, caller))
            blocker = Blocker(PROVIDER_HEALTH, event.code, str(name)).encode()
            owner = labels.owner(caller.agent_type, caller.agent_id, caller.workflow_id)
            facts.add(at_ms, REJECTIONS, {**owner, BLOCKER: blocker}, 1)


def _name(event: Refused, caller: Caller) -> str:
    """Return the quota whose list lacks the model, or the provider that lacks its price, and the model."""
    if event.code == MODEL_NOT_ALLOWED:
        name = event.subject.rpartition(": ")[0]
    else:
        # A caller under an allocation need not name its provider, but the subject starts with PROVIDER:DIMENSION.
        name = shlex.split(event.subject)[0].rpartition(":")[0]
    scope = f"{SCOPE_SEPARATOR}{MODEL_PREFIX}{caller.model}" if caller.model else ""
    return name + scope
