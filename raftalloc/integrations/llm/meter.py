"""Meter the requests of one client, whatever HTTP library sends them."""

import asyncio
import contextlib
import functools
import logging
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from raftalloc import CallOutcome, TokenUsage
from raftalloc.client.throttle.limiter import (
    known_lists,
    may_record_refusal,
    other_model,
    quota_key,
)
from raftalloc.client.throttle.permit import bind_to_loop
from raftalloc.client.throttle.pricing.billable import Counts
from raftalloc.client.throttle.pricing.calls import charges_fee
from raftalloc.errors import InvalidRequest, RaftallocError, Rejected
from raftalloc.integrations.llm import endpoints
from raftalloc.integrations.llm.admission import Admission
from raftalloc.integrations.llm.allowed_models import (
    check_models,
    find_fallbacks,
    find_models,
    find_rejection,
)
from raftalloc.integrations.llm.call import Call, NetworkErrors, Plan, Quote, Retrieval, Sweeper
from raftalloc.integrations.llm.counting import Charge, choose_counting
from raftalloc.integrations.llm.estimate import Tokens, declared_limit, estimate_tokens
from raftalloc.integrations.llm.fallbacks import find_unaffordable
from raftalloc.integrations.llm.forecast import Caller, Forecast, Forecaster, Unknowns
from raftalloc.integrations.llm.hosted_tools import find_hosted_tools
from raftalloc.integrations.llm.payload import JsonObject, as_text, parse_object, request_parts
from raftalloc.integrations.llm.prompt_cache import Prediction, PromptCache, cache_lifetime
from raftalloc.integrations.llm.providers import (
    OPENAI_COMPATIBLE,
    find_named_provider,
    find_provider,
    is_llm_api,
)
from raftalloc.integrations.llm.recent import Recent
from raftalloc.integrations.llm.refusals import unaffordable_fallback, unmetered_call, unpriced_tool
from raftalloc.integrations.llm.stream_usage import UsageSupport
from raftalloc.integrations.llm.unseen import find_unseen_input
from raftalloc.integrations.llm.usage import find_tier
from raftalloc.runtime.system import SystemClock

if TYPE_CHECKING:
    from raftalloc import Permit, RateLimiter, SyncRateLimiter
    from raftalloc.api.v1.throttle_pb2 import CallPricing
    from raftalloc.client.throttle.known_lists import KnownLists
    from raftalloc.client.throttle.other_model import OtherModel
    from raftalloc.integrations.llm.reader import ResponseReader

Estimator = Callable[[str, JsonObject], Tokens]

_UNMETERED: Final = (
    "the real cost of batch jobs, video, hosted agents and other calls that report no usage is "
    "missing from budgets and cost reports; compare with the provider's bill"
)
_ANY_CALLER: Final = Caller()

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class History:
    """The records of earlier calls.

    Attributes:
        unfinished: The background calls whose usage is still to come.
    """

    forecaster: Forecaster = field(default_factory=Forecaster)
    unfinished: Recent[Call] = field(default_factory=Recent)
    usage_support: UsageSupport = field(default_factory=UsageSupport)
    warnings: set[str] = field(default_factory=set)

    def warn_once(self, message: str) -> None:
        if message not in self.warnings:
            self.warnings.add(message)
            _log.warning("%s", message)


@functools.cache
def process_history() -> History:
    """Return the history that all wrapped clients share, since programs often make one for each run."""
    return History()


# A child cannot use its parent's permits, or a lock that another thread held.
os.register_at_fork(after_in_child=process_history.cache_clear)


class Meter:
    """Plans requests and remembers the earlier ones that affect later costs.

    If `plan` returns a plan, pass the response to the exchange from `admit`.
    Otherwise pass it to the exchange from `follow`, if there is one. Without `sweeps`,
    the owner must end every exchange, because abandoned ones are not settled.
    """

    def __init__(
        self,
        errors: NetworkErrors,
        *,
        estimate: Estimator = estimate_tokens,
        count_max_tokens: bool | None = None,
        sweeps: bool = True,
        upstream: str = "",
        history: History | None = None,
    ) -> None:
        history = history or History()
        self._errors = errors
        self._upstream = upstream
        self._estimate = estimate
        self._count_max_tokens = count_max_tokens
        self._prompt_cache = PromptCache(SystemClock().monotonic)
        self._unfinished = history.unfinished
        self._sweeper = Sweeper(may_abandon=sweeps)
        self._forecaster = history.forecaster
        self.usage_support = history.usage_support
        self.warn_once = history.warn_once

    def plan(
        self,
        method: str,
        path: str,
        content: bytes | JsonObject,
        host: str = "",
        user_agent: str = "",
    ) -> Plan | None:
        """Return the expected cost of a request or a parsed form, or None if it can use no tokens."""
        if method != "POST" or endpoints.needs_no_permit(method, path):
            return None
        if path.endswith("/batches"):
            self.warn_once(_UNMETERED)
        if not isinstance(content, dict):
            return self.plan_body(path, parse_object(content), host, user_agent)
        if self._estimate is estimate_tokens:
            return self.plan_body(path, content, host, user_agent)
        # A caller's own estimator expects an empty body for an upload.
        plan = self.plan_body(path, {}, host, user_agent)
        if plan.models or (content.get("model") and endpoints.looks_like_generation(path, content)):
            plan = plan._replace(models=find_models(path, content, None, is_llm_api=True))
        return plan

    def plan_body(self, path: str, body: JsonObject, host: str = "", user_agent: str = "") -> Plan:
        """Return the expected cost of a parsed request that needs a permit."""
        estimate = self._estimate(path, body)
        is_own_estimate = self._estimate is not estimate_tokens
        if is_own_estimate:
            estimate = _check_estimate(estimate)
        hides_cost = endpoints.hides_cost(path, body) and not (is_own_estimate and any(estimate))
        runs_model = any(estimate) or hides_cost or endpoints.runs_model(path, body)
        model = endpoints.model_name(path, body) if runs_model else ""
        if hides_cost:
            estimate = Tokens(0, 0)
        provider = find_provider(host, path)
        if provider is OPENAI_COMPATIBLE:
            provider = find_named_provider(self._upstream, path, model)
        counting = choose_counting(
            provider, model, body, estimate, count_max_tokens=self._count_max_tokens
        )
        cache = Prediction()
        if not counting.counts_cache_reads:
            cache = self._prompt_cache.predict(model, body)
        is_stream = body.get("stream") is True and not body.get("background")
        is_background = body.get("background") is True
        limit = declared_limit(body)
        parts = request_parts(body)
        tools = find_hosted_tools(path, model, body, parts) if runs_model else None
        unknowns = Unknowns()
        if any(estimate) and not is_own_estimate:
            unseen = find_unseen_input(body, model)
            previous_id = body.get("previous_response_id") or body.get("previous_interaction_id")
            unknowns = Unknowns(
                output=bool(estimate.output) and not limit[1],
                input=tools is not None or unseen.is_unknown,
                previous_id=as_text(previous_id),
                attached=unseen.attached,
                encoded=unseen.encoded,
                tools=tools is not None,
                images=unseen.images,
                likely=unseen.likely,
                is_sized=unseen.is_sized,
                is_background=is_background,
            )
        tier = find_tier(body)
        in_path = endpoints.model_in_path(path)
        per_model = provider.limits_per_model or bool(in_path)
        is_llm = bool(self._upstream or (model and any(estimate))) or is_llm_api(host, user_agent)
        models = find_models(path, body, tools, is_llm_api=is_llm) if runs_model else ()
        listed_as = (endpoints.model_name(path, {}) if in_path else model) if models else ""
        return Plan(
            model,
            estimate,
            counting,
            cache,
            cache_lifetime(parts),
            is_stream,
            unknowns,
            tier,
            tools,
            limit,
            hides_cost,
            per_model,
            is_background,
            models,
            None if listed_as == model else listed_as,
            find_fallbacks(body, model) if models else (),
            endpoints.find_endpoint(path),
        )

    async def admit(
        self,
        plan: Plan,
        limiter: RateLimiter,
        timeout: float | None,
        principal: str,
        limiter_for: Callable[[str], RateLimiter],
    ) -> Call:
        """Wait for a permit. `limiter_for` gives a fallback model's limiter. Raises `RaftallocError`."""
        admission = Admission(limiter.name, timeout)
        known = known_lists(limiter, plan.model)
        while True:
            pricing = await limiter.pricing(plan.model, timeout=admission.time_left())
            if known.lists or admission.is_model_refused:
                is_stale = admission.is_model_refused
                try:
                    for delay in check_models(limiter, plan.model, plan.models, is_stale=is_stale):
                        await asyncio.sleep(delay)
                except Rejected:
                    if _is_unrecorded(admission, plan, known) and may_record_refusal(
                        limiter, plan.model
                    ):
                        with contextlib.suppress(RaftallocError):
                            _refund(await limiter.acquire(model=plan.model, timeout=0))
                    raise
                if known.lists and plan.listed_as is not None:
                    plan = plan._replace(model=plan.listed_as, listed_as=None)
                    continue
            fallbacks = tuple(other_model(limiter_for(each), each) for each in plan.fallbacks)
            for each in plan.fallbacks if pricing() else ():
                await limiter_for(each).pricing(each)
            caller = Caller(principal, quota_key(limiter, plan.model))
            quote = self.quote(plan, pricing, caller, limiter.name, fallbacks)
            arguments = admission.acquire_arguments(quote)
            try:
                permit = await limiter.acquire(**arguments)
            except Rejected as error:
                if delay := admission.probe_delay(error):
                    await asyncio.sleep(delay)
                else:
                    admission.on_rejected(error, quote)
            else:
                bind_to_loop(permit)
                return self._start(quote, permit, limiter.name, known)

    def admit_blocking(
        self,
        plan: Plan,
        limiter: SyncRateLimiter,
        timeout: float | None,
        principal: str,
        limiter_for: Callable[[str], SyncRateLimiter],
    ) -> Call:
        """See `admit`."""
        admission = Admission(limiter.name, timeout)
        known = known_lists(limiter, plan.model)
        while True:
            pricing = limiter.pricing(plan.model, timeout=admission.time_left())
            if known.lists or admission.is_model_refused:
                is_stale = admission.is_model_refused
                try:
                    for delay in check_models(limiter, plan.model, plan.models, is_stale=is_stale):
                        time.sleep(delay)
                except Rejected:
                    if _is_unrecorded(admission, plan, known) and may_record_refusal(
                        limiter, plan.model
                    ):
                        with contextlib.suppress(RaftallocError):
                            _refund(limiter.acquire(model=plan.model, timeout=0))
                    raise
                if known.lists and plan.listed_as is not None:
                    plan = plan._replace(model=plan.listed_as, listed_as=None)
                    continue
            fallbacks = tuple(other_model(limiter_for(each), each) for each in plan.fallbacks)
            for each in plan.fallbacks if pricing() else ():
                limiter_for(each).pricing(each)
            caller = Caller(principal, quota_key(limiter, plan.model))
            quote = self.quote(plan, pricing, caller, limiter.name, fallbacks)
            arguments = admission.acquire_arguments(quote)
            try:
                permit = limiter.acquire(**arguments)
            except Rejected as error:
                if delay := admission.probe_delay(error):
                    time.sleep(delay)
                else:
                    admission.on_rejected(error, quote)
            else:
                return self._start(quote, permit, limiter.name, known)

    def quote(
        self,
        plan: Plan,
        pricing: Callable[[], CallPricing | None],
        caller: Caller = _ANY_CALLER,
        limit: str = "",
        fallbacks: tuple[OtherModel, ...] = (),
    ) -> Quote:
        served_model = f"{limit}\n{plan.model}"
        forecast = Forecast(plan.estimate, plan.estimate)
        if any(plan.estimate) and self._estimate is estimate_tokens:
            forecast = self._forecaster.forecast(caller, served_model, plan.estimate, plan.unknowns)
        return Quote(plan, caller, served_model, forecast, pricing, fallbacks)

    def _start(self, quote: Quote, permit: Permit, limit: str, known: KnownLists) -> Call:
        pricing = quote.pricing()  # The permit's token request has just brought it up to date.
        plan = quote.plan
        if known.lists and (rejection := find_rejection(known.lists, plan.models)):
            permit.settle(**Charge()._asdict(), outcome=CallOutcome.UNKNOWN, usage=TokenUsage())
            raise rejection
        if pricing and pricing.cost_budgeted:
            if quote.fallbacks and (model := find_unaffordable(permit, pricing, quote.fallbacks)):
                permit.settle(**Charge()._asdict(), outcome=CallOutcome.UNKNOWN, usage=TokenUsage())
                raise unaffordable_fallback(model)
            fees = plan.tools.fees if plan.tools else ()
            tool = next((name for name, unit in fees if not charges_fee(pricing, unit)), "")
            if (tool or plan.hides_cost) and not pricing.requests_priced:
                permit.settle(outcome=CallOutcome.UNKNOWN, usage=TokenUsage())
                raise unpriced_tool(limit, tool) if tool else unmetered_call(limit, plan.model)
            if tool:
                self.warn_once(
                    f"the fee for the {tool} tool is missing from budgets and cost reports"
                )
        if plan.hides_cost and pricing and pricing.tokens_priced:
            self.warn_once(_UNMETERED)
        call = Call(permit, quote, self._errors, self._on_settled)
        self._sweeper.watch(call)
        return call

    def follow(self, path: str) -> Retrieval | None:
        """Return an exchange if the response may carry the usage of an earlier call."""
        call = self._unfinished.get(endpoints.stored_response_id(path))
        return Retrieval(call) if call else None

    def _on_settled(self, call: Call, reader: ResponseReader) -> None:
        self._sweeper.forget(call)
        if reader.exact_counts:
            self._learn(call.quote, reader.exact_counts, reader.response_id)
        if reader.reported.used_cache:
            self._prompt_cache.confirm(call.plan.cache)
        if reader.pending_id:
            self._unfinished.put(reader.pending_id, call)

    def _learn(self, quote: Quote, counts: Counts, response_id: str) -> None:
        plan = quote.plan
        actual = Tokens(sum(counts) - counts.output, counts.output)
        if self._estimate is estimate_tokens:  # Another estimator's errors say nothing about ours.
            self._forecaster.record(
                quote.caller, quote.served_model, plan.estimate, plan.unknowns, actual
            )
        if response_id:
            self._forecaster.record_response(quote.caller, response_id, actual)


def _check_estimate(estimate: object) -> Tokens:
    match estimate:
        case (int(prompt), int(output)) if prompt >= 0 and output >= 0:
            return Tokens(prompt, output)
    raise InvalidRequest(
        "estimate", "returned an invalid value", "return Tokens(input, output) with counts from 0"
    )


def _is_unrecorded(admission: Admission, plan: Plan, known: KnownLists) -> bool:
    """Return whether the cluster would refuse the call's model, and has yet to record that for the team."""
    is_refused = bool(plan.model and find_rejection(known.lists, [plan.model]))
    return is_refused and not admission.is_model_refused


def _refund(permit: Permit) -> None:
    permit.settle(outcome=CallOutcome.UNKNOWN, usage=TokenUsage())
