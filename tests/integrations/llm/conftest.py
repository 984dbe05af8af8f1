import contextlib
import itertools
import math
from dataclasses import dataclass

import pytest

from raftalloc import SyncResourceManager
from raftalloc.integrations.llm import call, meter, rate_limited
from tests.integrations.llm.support import NO_ROOTS, ScriptedProvider, base_url
from tools.support.mock_provider.account import price_table
from tools.support.waiting import WAIT_TIMEOUT_S

_numbers = itertools.count(100)


@pytest.fixture(autouse=True)
def _no_hidden_reasoning(monkeypatch):
    """Keep a pause of the machine out of the bill of an interrupted stream."""
    monkeypatch.setattr(call, "SILENCE_SECONDS", math.inf)


@pytest.fixture(autouse=True)
def _no_earlier_calls():
    meter.process_history.cache_clear()


@pytest.fixture
def provider():
    with ScriptedProvider() as server:
        yield server
        server.resume.set()


@pytest.fixture(scope="module")
def manager(tmp_path_factory):
    data_dir = str(tmp_path_factory.mktemp("replica"))
    with SyncResourceManager(data_dir=data_dir, timeout=WAIT_TIMEOUT_S) as manager:
        yield manager


@dataclass
class Team:
    """A quota and a priced rate limit, both called `name`, on a replica that tests share."""

    name: str
    manager: SyncResourceManager
    url: str
    stack: contextlib.ExitStack

    def set_limit(self, **rates):
        self.manager.set_rate_limit(self.name, **{"requests": "1000/s"} | rates)

    def set_quota(self, resources=None, **rules):
        self.manager.set_quota(self.name, resources or {}, **rules)

    def limit(self):
        return self.manager.get_rate_limit(self.name)

    def available(self, dimension):
        return next(each.available for each in self.limit().buckets if each.dimension == dimension)

    def cost(self, by="team"):
        return self.manager.analyze_cost(by, quota=self.name)

    def client(self, sdk, count_max_tokens=None, **caller):
        limiter = self.manager.rate_limiter(self.name, **{"agent_id": f"{self.name}_1"} | caller)
        client = sdk.Client(
            base_url=base_url(sdk, self.url),
            api_key="unused",
            timeout=WAIT_TIMEOUT_S,
            http_client=rate_limited(
                sdk.DefaultHttpxClient(verify=NO_ROOTS), limiter, count_max_tokens=count_max_tokens
            ),
        )
        return self.stack.enter_context(client)


@pytest.fixture
def team(manager, provider):
    with contextlib.ExitStack() as stack:
        team = Team(f"team{next(_numbers)}", manager, provider.url, stack)
        team.set_quota()
        team.set_limit()
        manager.update_prices(token_rates={team.name: price_table()})
        yield team
