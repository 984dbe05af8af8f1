"""Make the same call through the SDK wrapper, through the proxy and by hand, under imported prices."""

import asyncio
import importlib

import pytest

from raftalloc import TokenUsage
from raftalloc.api.v1 import analytics_pb2
from raftalloc.client.client import Client
from raftalloc.client.model.prices import build_price_list
from raftalloc.client.throttle.pricing.list_prices import list_prices
from raftalloc.integrations.llm import rate_limited
from raftalloc.runtime.system import SystemClock
from tests.integrations.llm.support import NO_ROOTS, base_url, create, eventually
from tools.support.mock_provider.replies import json_reply
from tools.support.waiting import WAIT_TIMEOUT_S

SDK_ROUTES = ("wrapper", "proxy")
ROUTES = (*SDK_ROUTES, "usage")


class Routes:
    """One team's callers. Each route has a workflow of its own name."""

    def __init__(self, team, cluster, manager, provider, stack):
        self.team, self._cluster, self._manager = team, cluster, manager
        self._provider, self._stack = provider, stack
        self.set_budget(100_000)

    def set_budget(self, amount):
        self.team.set_quota(budgets={"cost": f"{amount}/30d"})

    def import_prices(self, source):
        """Do what `raftalloc price import` does."""
        name = self.team.name
        self._manager.set_prices({}, currency="USD")
        found = list_prices(source, [], SystemClock().wall_ms())
        imported = analytics_pb2.PriceImport(
            limit=name,
            provider=found.provider,
            token_rates=build_price_list({}, {name: found.by_model}, "").token_rates,
            patterns=found.patterns,
        )
        request = analytics_pb2.EditPricesRequest(patch=analytics_pb2.PricePatch(imported=imported))

        async def send():
            cluster = self._cluster
            client = Client(cluster.endpoints, tls=cluster.tls, timeout=WAIT_TIMEOUT_S)
            try:
                await client.analytics.edit_prices(request)
            finally:
                await client.close()

        asyncio.run(send())

    def set_prices(self, prices, **options):
        self._manager.update_prices(token_rates={self.team.name: prices}, **options)

    def limiter(self, route):
        name = self.team.name
        return self._manager.rate_limiter(name, agent_type=name, workflow_id=route)

    def client(self, route, sdk_name="openai", limiter=None):
        sdk = importlib.import_module(sdk_name)
        options = {"max_retries": 0, "timeout": WAIT_TIMEOUT_S}
        if route == "proxy":
            return self.team.client(sdk, default_headers={"x-raftalloc-workflow": route}, **options)
        http = rate_limited(sdk.DefaultHttpxClient(verify=NO_ROOTS), limiter or self.limiter(route))
        url = base_url(sdk, self._provider.url)
        client = sdk.Client(base_url=url, api_key=self._provider.key, http_client=http, **options)
        return self._stack.enter_context(client)

    def reply(self, usage, sdk_name="openai", *, cost=None, **fields):
        """Have the provider report a `TokenUsage`."""
        written = usage.cache_write + usage.cache_write_1h
        if sdk_name == "anthropic":
            counts = {
                "input_tokens": usage.input,
                "output_tokens": usage.output,
                "cache_read_input_tokens": usage.cache_read,
                "cache_creation_input_tokens": written,
                "cache_creation": {"ephemeral_1h_input_tokens": usage.cache_write_1h},
            }
        else:
            cached = {"cached_tokens": usage.cache_read, "cache_write_tokens": written}
            counts = {
                "prompt_tokens": usage.input + usage.cache_read + written,
                "completion_tokens": usage.output,
                "prompt_tokens_details": cached,
                "cost": cost,
            }
        self._provider.script = lambda: json_reply({"usage": counts, **fields})

    def call(self, route, model, usage, sdk_name="openai", **fields):
        if route in SDK_ROUTES:
            self.reply(usage, sdk_name, **fields)
            with self.client(route, sdk_name) as client:
                create(client, model=model)
            return
        with self.limiter(route).acquire(model=model, input_tokens=9, output_tokens=9) as permit:
            if route == "usage":
                permit.settle(usage=usage)
            else:
                assert usage == TokenUsage(usage.input, usage.output)
                permit.settle(input_tokens=usage.input, output_tokens=usage.output)

    def spent(self):
        return self._manager.get_quota_usage(self.team.name).budgets[0].spent

    def expect(self, exact, estimated=0):
        """Check the bill and the budget."""
        self.team.expect_cost(exact, estimated)
        eventually(self.spent, pytest.approx(exact + estimated, abs=1e-6))
        # A running call counts as a request of the model that it named, until it is settled.
        eventually(lambda: list(self.team.cost().unpriced), [])

    def by_model(self, route):
        report = self._manager.analyze_cost("model", quota=self.team.name, workflow=route)
        return {each.group: each.total for each in report.groups}
