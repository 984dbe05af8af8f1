"""Record the decisions, schemas and data that later versions must stay compatible with.

Every recorder runs inside a copy of the release's commit, so it imports the release's own package,
tests and tools. A part that is already recorded is never replaced.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tools.support import releases

RECORDERS = Path(__file__).parent
COMPAT = RECORDERS.parent
# The first two releases lack modules that the recorders import.
VERSIONS = list(releases.RELEASES)[2:]
# RocksDB writes the host name into its files.
ANONYMOUS_HOST = ("unshare", "-ru", "sh", "-c", 'hostname fixture && exec "$@"', "sh")


def outputs(version: str) -> dict[str, Path]:
    """Return the file or directory that each recorder writes."""
    return {
        "schemas": COMPAT / "golden" / version,
        "logs": COMPAT / "golden/decisions" / f"{version}.msgpack.xz",
        "data": COMPAT / "fixtures" / version,
        "crashes": COMPAT / "fixtures" / f"crashed-{version}",
    }


def run_recorder(name: str, source: Path, output: Path) -> None:
    """Run a recorder on the release in `source`. A failure leaves no partial output."""
    staged = source / f"recorded-{name}"
    command = [sys.executable, "-m", f"tests.compat.recording.{name}", str(staged)]
    if name in ("data", "crashes"):
        command = [*ANONYMOUS_HOST, *command]
    # Under CI=true, Hypothesis draws the same examples in every run.
    environment = {**os.environ, "PYTHONPATH": str(source), "CI": "true"}
    if subprocess.run(command, cwd=source, env=environment, check=False).returncode:
        sys.exit(f"could not record the {name}; fix the error above and run the command again")
    shutil.move(staged, output)


def main() -> None:
    parser = argparse.ArgumentParser(prog="scripts/record-release", description=__doc__)
    parser.add_argument(
        "version",
        choices=VERSIONS,
        help="a release listed in tools/support/releases.py",
    )
    version = parser.parse_args().version
    if reason := releases.unavailable_reason(version):
        sys.exit(reason)
    with tempfile.TemporaryDirectory() as directory:
        source = releases.extract(version, Path(directory), path=".")
        shutil.copytree(RECORDERS, source / "tests/compat/recording", dirs_exist_ok=True)
        for name, output in outputs(version).items():
            is_new = not output.exists()
            if is_new:
                run_recorder(name, source, output)
            print(f"{'recorded' if is_new else 'kept'} {output.relative_to(releases.ROOT)}")


if __name__ == "__main__":
    main()
