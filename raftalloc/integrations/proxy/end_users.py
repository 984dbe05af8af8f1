"""Take a call's workflow from its end user, so that workflow budgets and reports apply to each user."""

import hashlib
from typing import TYPE_CHECKING, NamedTuple

from raftalloc.client.model.names import check_name
from raftalloc.errors import InvalidRequest
from raftalloc.integrations.llm.payload import JsonObject, as_object
from raftalloc.integrations.proxy.headers import WORKFLOW

if TYPE_CHECKING:
    from multidict import CIMultiDict, CIMultiDictProxy


class WorkflowSource(NamedTuple):
    """The place that names a call's end user: a lowercase header, or without one the body."""

    header: str = ""

    def apply(
        self, headers: CIMultiDictProxy[str], token: str, user: str = ""
    ) -> CIMultiDictProxy[str] | CIMultiDict[str]:
        """Return the headers with the end user, if there is one, as the workflow. `user` is the body's."""
        value = headers.get(self.header, "") if self.header else user
        if not value:
            return headers
        changed = headers.copy()
        changed[WORKFLOW] = value if _is_name(value) and token not in value else _digest(value)
        return changed


def find_user(body: JsonObject) -> str:
    """Return the end user in OpenAI's or Anthropic's field, or an empty string."""
    metadata = as_object(body.get("metadata"))
    for value in (body.get("safety_identifier"), body.get("user"), metadata.get("user_id")):
        if type(value) in (str, int) and (text := str(value)):
            return text
    return ""


def _is_name(value: str) -> bool:
    try:
        check_name(value, field=WORKFLOW)
    except InvalidRequest:
        return False
    return True


def _digest(value: str) -> str:
    return hashlib.sha256(value.encode(errors="surrogatepass")).hexdigest()
