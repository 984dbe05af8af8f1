"""Build raftalloc-client from the paths of the source tree that sources.txt lists."""

from pathlib import Path

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ClientSources(BuildHookInterface):
    """Adds the client's files to a wheel or a source distribution."""

    def initialize(self, _version, build_data):
        here = Path(self.root)
        tree = here if (here / "PKG-INFO").exists() else here.parent  # An sdist has its own copy.
        for pattern in (here / "sources.txt").read_text(encoding="utf-8").split():
            paths = sorted(tree.glob(pattern))
            if not paths:
                raise FileNotFoundError(f"{tree / pattern}: build from a whole clone of raftalloc")
            for path in paths:
                build_data["force_include"][str(path)] = str(path.relative_to(tree))
