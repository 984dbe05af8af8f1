"""Generate the reference pages and build the site. Run with `./scripts/docs`."""

from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
DOCS: Final = ROOT / "docs"
