"""The record of one call, for the proxy's call log and the SDK wrapper's logger.

It has names and figures only. A path, a query or an error's text could hold a prompt.

Fields:
    `time`: The call's arrival, in UTC.
    `principal`, `token_id`: The caller. They are null for a bad key, for a path that is refused
        before the key is read, and in the wrapper.
    `quota`, `agent`, `workflow`: Who pays. `workflow` is null where reports show `(none)`.
    `provider`, `model`: The rate limit and the model that are billed, which may be a fallback.
    `status`, `code`: The HTTP status, or 499 if the caller left, and raftalloc's own error code.
    `input_tokens`, `output_tokens`, `cache_read_tokens`, `cache_write_tokens`, `cache_write_1h_tokens`:
        The billed counts.
    `cost`: The cost at the prices of the moment. It is 0 for a refusal, and null without a price.
    `is_estimated`: Whether the cost is an estimate, as for a cut stream.
    `wait_ms`, `duration_ms`: The wait for a permit, and the whole call.
    `request_id`: The provider's ID of the call. Gemini sends none.
"""

import functools
import operator
import time
from dataclasses import dataclass, field
from json.encoder import encode_basestring_ascii
from typing import TYPE_CHECKING, Final

from raftalloc.client.throttle.pricing.billable import NO_TOKENS, Counts
from raftalloc.core.model.quantities import NAME_BYTES_MAX
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from raftalloc.integrations.llm.call import Exchange

_PICOS: Final = 10**12
_COUNTS: Final = ",".join(f'"{kind}_tokens":%s' for kind in Counts._fields)
_UNKNOWN_COUNTS: Final = ("null",) * len(Counts._fields)
_clock: Final = SystemClock()


@dataclass(slots=True)
class CallRecord:
    """One call, from its arrival. An empty name, or an ID or status of 0, is unknown, and is written as null.

    Attributes:
        provider: The rate limit, as in cost reports.
        code: raftalloc's own error code.
        counts: The billed tokens, or None if another process bills the call.
        picos: The cost in 10^-12 of the currency, or None if it is unknown.
        waited: The seconds that it waited for permits.
        request_id: The provider's ID of the call.
    """

    principal: str = ""
    token_id: int = 0
    quota: str = ""
    agent: str = ""
    workflow: str = ""
    provider: str = ""
    model: str = ""
    status: int = 0
    code: str = ""
    counts: Counts | None = NO_TOKENS
    picos: int | None = 0
    is_estimated: bool = False
    waited: float = 0
    request_id: str = ""
    started_at: float = field(default_factory=_clock.monotonic)

    def add(self, exchange: Exchange) -> None:
        """Add an attempt that has been settled."""
        self.request_id = exchange.request_id
        if exchange.is_left_to_proxy:
            self.counts = self.picos = None
        elif receipt := exchange.receipt():
            self.provider, self.model = receipt.limit, receipt.model
            self.quota = receipt.quota or self.quota
            counts, picos = receipt.counts, receipt.picos
            if self.counts and any(self.counts):
                counts = Counts(*map(operator.add, self.counts, counts))
            self.counts = counts
            self.picos = None if picos is None or self.picos is None else self.picos + picos
            self.is_estimated |= receipt.is_estimated

    def to_json(self) -> str:
        """Return one line of ASCII, for a call that ends now. A template is several times faster than `dumps`."""
        duration_ms = round((_clock.monotonic() - self.started_at) * 1000)
        second, ms = divmod(_clock.wall_ms() - duration_ms, 1000)
        return (
            f'{{"time":"{_format_second(second)}.{ms:03}Z","principal":{_text(self.principal)},'
            f'"token_id":{self.token_id or "null"},"quota":{_text(self.quota)},'
            f'"agent":{_text(self.agent)},"workflow":{_text(self.workflow)},'
            f'"provider":{_text(self.provider)},"model":{_text(self.model)},'
            f'"status":{self.status or "null"},"code":{_text(self.code)},'
            f"{_COUNTS % (self.counts or _UNKNOWN_COUNTS)},"
            f'"cost":{"null" if self.picos is None else format_cost(self.picos)},'
            f'"is_estimated":{"true" if self.is_estimated else "false"},'
            f'"wait_ms":{round(self.waited * 1000)},"duration_ms":{duration_ms},'
            f'"request_id":{_text(self.request_id)}}}'
        )


def format_cost(picos: int) -> str:
    """Return the exact amount as a decimal number, without an exponent."""
    whole, fraction = divmod(abs(picos), _PICOS)
    return f"{'-' if picos < 0 else ''}{whole}.{fraction:012}".rstrip("0").rstrip(".")


def _text(value: str) -> str:
    # A refused call's names have not been validated.
    return encode_basestring_ascii(value[:NAME_BYTES_MAX]) if value else "null"


@functools.lru_cache(64)
def _format_second(second: int) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second))
