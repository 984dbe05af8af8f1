"""Build the manual as a searchable site, with Zensical.

The pages link to files outside docs/, such as the protos and examples, so that they work as Markdown in a clone.
The site is therefore built from a staged copy that has the repository's layout and only the linked files.
"""

import json
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any, Final

from scripts.reference import DOCS, ROOT

SITE: Final = ROOT / "build" / "site"
INDEX: Final = DOCS / "index.md"
LINK: Final = re.compile(r"\[([^\]]*)\]\(([^)#\s]+)[^)\s]*\)")
MERMAID_FENCE: Final = {
    "name": "mermaid",
    "class": "mermaid",
    "format": "pymdownx.superfences.fence_code_format",
}


def linked_paths(page: Path) -> list[Path]:
    """Return the files and directories of the repository that a page links to."""
    targets = (target for _, target in LINK.findall(page.read_text("utf-8")) if "://" not in target)
    paths = ((page.parent / target).resolve() for target in targets)
    return [path for path in paths if path.exists()]


def stage(path: Path, staged: Path) -> None:
    """Copy a file and everything that it links to. A directory becomes a page that lists its files."""
    destination = staged / path.relative_to(ROOT)
    if path.is_dir():
        files = sorted(child for child in path.iterdir() if child.is_file())
        for child in files:
            stage(child, staged)
        listing = "".join(f"- [{child.name}]({child.name})\n" for child in files)
        (destination / "index.md").write_text(f"# {path.name}\n\n{listing}", "utf-8")
    elif not destination.exists():
        destination.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, destination)
        for target in linked_paths(path) if path.suffix == ".md" else ():
            stage(target, staged)


def navigation() -> list[dict[str, Any]]:
    """Return the site's menu, from the index's table of all pages."""
    menu: list[dict[str, Any]] = [
        {"raftalloc": "README.md"},
        {"Reading paths": "docs/index.md"},
        {"Tutorial": "docs/getting-started.md"},
    ]
    all_pages = INDEX.read_text("utf-8").partition("## All pages")[2]
    for part, links in re.findall(r"(?m)^\| ([\w ]+) \| (\[.*) \|$", all_pages):
        pages = [
            {title[0].upper() + title[1:]: str((DOCS / target).resolve().relative_to(ROOT))}
            for title, target in LINK.findall(links)
        ]
        menu.append({part: pages})
    return menu


def build(site: Path = SITE) -> None:
    """Build the site. A broken link or anchor fails the build."""
    settings = {
        "site_name": "raftalloc",
        "docs_dir": "source",
        "nav": navigation(),
        "theme": {"font": False, "features": ["content.code.copy", "search.highlight"]},
        "markdown_extensions": [
            "tables",
            "pymdownx.highlight",
            {"pymdownx.superfences": {"custom_fences": [MERMAID_FENCE]}},
            {"toc": {"permalink": True}},
        ],
    }
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory)
        stage(ROOT / "README.md", project / "source")
        (project / "mkdocs.yml").write_text(json.dumps(settings), "utf-8")  # JSON is valid YAML.
        command = [sys.executable, "-m", "zensical", "build", "--strict"]
        subprocess.run(command, cwd=project, check=True)
        shutil.rmtree(site, ignore_errors=True)
        shutil.copytree(project / "site", site)


if __name__ == "__main__":
    build()
    print(f"To read it, run: python3 -m http.server --bind 127.0.0.1 --directory {SITE}")
