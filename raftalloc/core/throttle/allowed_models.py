"""Reject a call whose model is missing from the list of its quota, or of a quota above.

A call without a model passes, because it may be to any API. The SDK wrapper and the proxy know more
about a request, so they get the lists with each token request and check its other models themselves.
"""

from raftalloc.core import work
from raftalloc.core.model.quotas.model_lists import ModelList, matches_any, matches_any_rules13
from raftalloc.core.model.rejections import MODEL_NOT_ALLOWED, Rejection
from raftalloc.core.state.root import State


def find_lists(state: State, agent_type: str) -> list[ModelList]:
    """Return the lists that bind an agent type, nearest first."""
    quotas = state.quotas
    if not (quotas.model_lists and state.rules.allowed_models):
        return []
    return [
        (quotas.names[row], quotas.model_lists[row])
        for row in quotas.chain(quotas.charged_row(agent_type))
        if row in quotas.model_lists
    ]


def check_model(state: State, agent_type: str, model: str) -> Rejection | None:
    if not (model and state.quotas.model_lists):
        return None
    matches = matches_any if state.rules.literal_model_names else matches_any_rules13
    for quota, patterns in find_lists(state, agent_type):
        if not matches(model, work.counted(patterns, 5)):
            return Rejection(MODEL_NOT_ALLOWED, "caller.model", f"{quota}: {', '.join(patterns)}")
    return None
