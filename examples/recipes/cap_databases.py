"""Keep 24 workers within the connection limits of two PostgreSQL databases, of 3 and 5.

pip install 'psycopg[binary]'
python examples/recipes/cap_databases.py ORDERS_URL REPORTS_URL
"""

import os
import socket
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg

from raftalloc import SyncResourceManager

LIMITS = {"orders": 3, "reports": 5}
URLS = dict(zip(LIMITS, sys.argv[1:], strict=True))


@contextmanager
def connect(manager: SyncResourceManager, database: str) -> Iterator[psycopg.Connection]:
    with manager.acquire({f"db_connections.{database}": 1}, agent_id="worker", wait=True):
        connection = psycopg.connect(URLS[database])
        with socket.socket(fileno=os.dup(connection.fileno())) as backend:
            try:
                with connection:
                    yield connection
            finally:
                # PostgreSQL counts a closed connection until its process exits, which ends the stream.
                backend.settimeout(30)
                while backend.recv(4096):
                    pass


def work(manager: SyncResourceManager, database: str) -> str:
    with connect(manager, database) as connection:
        connection.execute("SELECT pg_sleep(0.05)")
    return database


with tempfile.TemporaryDirectory() as directory, SyncResourceManager(data_dir=directory) as manager:
    for name, limit in LIMITS.items():
        # A subtype keeps the two apart. Providers of plain `db_connections` would be pooled.
        manager.register_node(name, {f"db_connections.{name}": limit}, provider=True)
    with ThreadPoolExecutor(24) as pool:
        done = Counter(pool.map(lambda database: work(manager, database), [*LIMITS] * 30))
    for name, count in done.items():
        print(f"{name}: {count} queries")
