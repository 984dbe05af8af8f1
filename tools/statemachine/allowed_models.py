"""Check each call against the lists of allowed models, from the stored settings alone."""

from collections.abc import Sequence
from fnmatch import fnmatchcase

from raftalloc.core.model.events import Event, QuotaDeleted, QuotaSet
from raftalloc.core.model.throttling.throttle_events import RateDrawn
from raftalloc.core.state.root import State


def check_allowed_models(state: State, events: Sequence[Event]) -> None:
    """Raise AssertionError if a model that is not allowed got tokens."""
    if any(isinstance(event, QuotaSet | QuotaDeleted) for event in events):
        return  # The state no longer shows what the commands saw.
    quotas = state.quotas
    for event in events:
        if not (isinstance(event, RateDrawn) and event.granted and event.model):
            continue
        for row in quotas.chain(quotas.charged_row(event.agent_type)):
            patterns = quotas.specs[row].models if row in quotas.specs else ()
            is_allowed = not patterns or any(fnmatchcase(event.model, each) for each in patterns)
            assert is_allowed, f"quota {quotas.names[row]} allows only {patterns}: {event}"
