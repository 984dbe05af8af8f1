"""Keep the names and figures of the quotas above from a principal that can only make calls.

Such a key is given to outsiders. A tenant with `view` or `allocate` may know what limits it.
"""

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import throttle_pb2 as pb
from raftalloc.core.model import rejections
from raftalloc.core.model.throttling.throttle import Circuit, quota_of
from raftalloc.errors import Rejected

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from raftalloc.core.access.tenant_view import TenantView
    from raftalloc.core.model.rejections import Rejection

_REMEDY: Final = "ask the key's issuer"


def replace_rejection(view: TenantView, rejection: Rejection) -> Rejected | None:
    """Return an error with the same code if a quota above caused a rejection, and otherwise None."""
    hidden = view.hidden_ancestors()
    subject = rejection.subject
    match rejection.code:
        case rejections.BUDGET_EXCEEDED if subject in hidden:
            message = "a budget above this key cannot pay for the call"
        case rejections.QUOTA_EXCEEDED if subject in hidden:
            message = "a quota above this key allows no such calls"
        case rejections.MODEL_NOT_ALLOWED if subject.startswith(
            tuple(f"{each}: " for each in hidden)
        ):
            message = "the model is not on a list above this key"
        case rejections.COST_EXCEEDS_BURST if subject.endswith(
            tuple(f"quota {each})" for each in hidden)
        ):
            message = "the call is too large for a rate limit above this key"
        case _:
            return None
    # The call's own estimate stays, because its key tells the client which kind of budget refused it.
    asked = {key: value for key, value in rejection.numbers if key.startswith("asked_time.")}
    return Rejected(rejection.code, message, field=rejection.field, remedy=_REMEDY, numbers=asked)


def redact(view: TenantView, response: Message) -> None:
    """Remove their names from a reply, in place. The client still needs their lists and balances."""
    if isinstance(response, pb.DrawResponse):
        for each in response.billing.pricing.model_lists:
            if not view.sees_quota(each.quota):
                each.quota = ""
    if isinstance(response, pb.DrawResponse | pb.AcquireResponse) and response.throttled.scope:
        throttled = response.throttled
        named = quota_of(throttled.scope), Circuit.from_label(throttled.scope).quota
        for name in view.hidden_ancestors():
            if name in named:
                throttled.scope = ""
                throttled.message = throttled.message.replace(f"quota {name}", "a quota above")
