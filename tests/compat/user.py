"""A user of one release, or of the working tree."""

import json
import os
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path

from tests.marks import WITHOUT_NUMBA

WORKING_TREE = "working tree"


@dataclass(frozen=True)
class User:
    """Runs one version's commands and programs in a directory."""

    version: str
    source: Path
    home: Path
    directory: Path
    endpoints: str = ""
    variables: dict[str, str] = field(default_factory=dict)

    def python(self, *arguments):
        environment = {
            **os.environ,
            "PYTHONPATH": f"{self.source}{os.pathsep}{WITHOUT_NUMBA}",
            "XDG_CONFIG_HOME": str(self.home),
            "RAFTALLOC_ENDPOINTS": self.endpoints,
            **self.variables,
        }
        self.directory.mkdir(exist_ok=True)
        return subprocess.check_output(
            [sys.executable, *arguments], cwd=self.directory, env=environment, text=True
        )

    def command(self, line):
        return self.python("-m", "raftalloc.cli.main", *line.split())

    def run(self, *names):
        return json.loads(self.python(str(Path(__file__).with_name("programs.py")), *names))

    def allocator(self, **arguments):
        return self.run(f"allocator={json.dumps(arguments, default=str)}")[0]
