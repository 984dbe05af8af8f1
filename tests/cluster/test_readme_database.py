"""The README's database example keeps a real PostgreSQL within four connections.

`scripts/check-install` also runs this against the installed wheel.
"""

import os
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftalloc.cli.replicas.ports import HOST
from tests.doc_examples import README, find_example
from tests.integrations.export.servers import PASSWORD, Postgres, running

pytestmark = [pytest.mark.cluster, pytest.mark.heavy]

PROCESSES = 40


@pytest.mark.timeout(600)
def test_server_refuses_no_connection(tmp_path):
    commands = find_example(README, "sh", "node register")
    up, register = re.findall(r"(?m)^raftalloc (?:up|node register) [^#\n]+", commands)
    program = find_example(README, "python", "db_connections")
    (tmp_path / "query.py").write_text(program)
    environment = dict(os.environ)
    environment.pop("RAFTALLOC_ENDPOINTS", None)

    def execute(*words):
        result = subprocess.run(
            words,
            cwd=tmp_path,
            env=environment,
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result

    def cli(line):
        name, *arguments = shlex.split(line)
        return execute(Path(sys.executable).with_name(name), *arguments)

    with running(Postgres) as server:
        server.query(f"CREATE USER agent PASSWORD '{PASSWORD}' CONNECTION LIMIT 4")
        environment.update(
            PGHOST=HOST,
            PGPORT=str(server.port),
            PGUSER="agent",
            PGPASSWORD=PASSWORD,
            PGDATABASE="postgres",
            PGOPTIONS="-c post_auth_delay=1",  # Connections last a second, so they overlap.
        )
        try:
            cli(f"{up} --any-ports")
            cli(register)
            with ThreadPoolExecutor(PROCESSES) as pool:
                results = list(
                    pool.map(lambda _: execute(sys.executable, "query.py"), range(PROCESSES))
                )
            events = cli("raftalloc events read").stdout
        finally:
            cli("raftalloc down")
        assert "too many connections" not in (server.directory / "log").read_text()
    assert [result.stdout for result in results] == ["(1,)\n"] * PROCESSES
    assert "Queued" in events
    assert "deadlock" not in "".join(result.stderr for result in results)
