"""Read the metrics of a replica that runs as a process."""

import urllib.request
from typing import TYPE_CHECKING

from raftalloc.config.metrics_token import find_token_file

if TYPE_CHECKING:
    from raftalloc.config import Config


def fetch_metrics(config: Config, replica_id: str) -> str:
    request = urllib.request.Request(f"http://{config.replica(replica_id).http}/metrics")
    if token_file := find_token_file(config, replica_id):
        request.add_header("Authorization", f"Bearer {token_file.read_text().strip()}")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(request, timeout=60) as response:
        body: bytes = response.read()
    return body.decode()
