"""Three replicas go through a year on shifted clocks, or without `--long`, its first quarter."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from raftalloc.core.model.rules import PREVIOUS_RULES
from tests.integrations.export.servers import HOST, Postgres, running
from tests.marks import WITHOUT_NUMBA, campaign, release_source, skip_or_fail
from tools.support.releases import RULES_VERSIONS

ROOT = Path(__file__).parents[3]


def run_on_shifted_clocks(directory, module, *arguments):
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        skip_or_fail("libfaketime is not installed")
    (clock := directory / "client.clock").write_text("+0")
    environment = os.environ | {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(clock),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",
        "NO_FAKE_STAT": "1",
        "PYTHONPATH": os.pathsep.join((str(ROOT), WITHOUT_NUMBA)),
    }
    command = [sys.executable, "-m", f"tests.cluster.year.{module}", *map(str, arguments)]
    with subprocess.Popen(command, cwd=directory, env=environment, process_group=0) as drill:
        try:
            assert drill.wait() == 0, f"the logs are in {directory}"
        finally:
            with suppress(ProcessLookupError):
                os.killpg(drill.pid, signal.SIGKILL)


@pytest.mark.heavy
@pytest.mark.cluster
@pytest.mark.timeout(900)
def test_audit_trail_and_accounts_agree_after_a_year(tmp_path):
    with running(Postgres) as postgres:
        dsn, months = f"postgresql://postgres@{HOST}:{postgres.port}", campaign(short=3, long=13)
        run_on_shifted_clocks(tmp_path, "drill", dsn, months)


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(1800)
def test_rolling_upgrade_keeps_closed_bills_keys_reservations_and_withheld_cards(tmp_path):
    previous = next(name for name, rules in RULES_VERSIONS.items() if rules == PREVIOUS_RULES)
    run_on_shifted_clocks(tmp_path, "upgrade", release_source(previous))
