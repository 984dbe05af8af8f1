"""With a short --wait, a pause does not hold up a framework's fallback model."""

import openai
import pytest

from tests.integrations.llm.support import create
from tools.support.mock_provider.replies import error_reply

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def test_call_in_a_pause_raises_the_error_that_starts_a_fallback(team, provider):
    team.serve(wait=1)
    client = team.client(max_retries=0)
    provider.script = lambda: error_reply(429, {"retry-after": "30"})
    for _ in range(3):
        with pytest.raises(openai.RateLimitError):
            create(client)
    assert provider.statuses == {429: 1}
