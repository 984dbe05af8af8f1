"""429s and price changes in an embedded cluster."""

from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

from raftalloc import SyncResourceManager
from raftalloc.integrations.llm import rate_limited
from tests.integrations.llm.support import eventually
from tools.support.mock_provider.replies import json_reply
from tools.support.waiting import WAIT_TIMEOUT_S


@pytest.mark.slow
def test_a_429_slows_only_its_model(provider, tmp_path):
    def read_percents():
        limit = manager.get_rate_limit("aws")
        return [each.rate_percent for each in (limit, *limit.stopped)]

    provider.script = lambda: json_reply(
        {"message": "Too many requests"}, 429, {"retry-after": "50"}
    )
    with SyncResourceManager(data_dir=str(tmp_path), timeout=WAIT_TIMEOUT_S) as manager:
        manager.set_rate_limit("aws", requests="600/min")
        limiter = manager.rate_limiter("aws", agent_id="risk-0")
        with rate_limited(httpx.Client(trust_env=False, timeout=WAIT_TIMEOUT_S), limiter) as client:
            client.post(f"{provider.url}/model/nova/converse", json={"messages": []})
        eventually(read_percents, [100, 50])


@pytest.mark.slow
def test_simultaneous_price_changes_are_kept(tmp_path):
    def add_price(name):
        manager.update_prices(token_rates={name: {"tokens": 1}})

    names = {f"provider{number}" for number in range(8)}
    with SyncResourceManager(data_dir=str(tmp_path), timeout=WAIT_TIMEOUT_S) as manager:
        with ThreadPoolExecutor(len(names)) as pool:
            list(pool.map(add_price, names))
        assert {each.provider for each in manager.get_prices().token_rates} == names
