"""Three replicas go through a year on shifted clocks, or without `--long`, its first quarter."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.integrations.export.servers import HOST, Postgres, running
from tests.marks import WITHOUT_NUMBA, campaign, skip_or_fail

ROOT = Path(__file__).parents[3]


@pytest.mark.heavy
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_audit_trail_and_accounts_agree_after_a_year(tmp_path):
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        skip_or_fail("libfaketime is not installed")
    (clock := tmp_path / "client.clock").write_text("+0")
    environment = os.environ | {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
        "NO_FAKE_STAT": "1",
        "PYTHONPATH": os.pathsep.join((str(ROOT), WITHOUT_NUMBA)),
    }
    with running(Postgres) as postgres:
        dsn, months = f"postgresql://postgres@{HOST}:{postgres.port}", campaign(short=3, long=13)
        command = [sys.executable, "-m", "tests.cluster.year.drill", dsn, str(months)]
        with subprocess.Popen(command, cwd=tmp_path, env=environment, process_group=0) as drill:
            try:
                assert drill.wait() == 0, f"the logs are in {tmp_path}"
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(drill.pid, signal.SIGKILL)
