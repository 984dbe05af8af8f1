"""A team's token budget, its balance, and a reply that spends from it."""

import json

from tools.support.mock_provider.replies import json_reply

TOKENS = {"tokens": "10000/30d"}


def balance(team, **headers):
    connection = team.send("/-/balance", None, "GET", prefix="", **headers)
    return json.loads(connection.getresponse().read())


def thousand_tokens():
    return json_reply({"usage": {"prompt_tokens": 100, "completion_tokens": 900}})
