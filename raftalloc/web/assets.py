"""The static files that ship in the package."""

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Final

_ROOT: Final = Path(__file__).parent / "static"
# The system's MIME table varies, and a browser refuses a module with the wrong type.
_CONTENT_TYPES: Final = {
    ".html": "text/html",
    ".js": "text/javascript",
    ".css": "text/css",
    ".svg": "image/svg+xml",
}


@dataclass(frozen=True, slots=True)
class Asset:
    """A file's content and entity tag."""

    body: bytes
    content_type: str
    etag: str


def load_assets() -> dict[str, Asset]:
    """Read every file, keyed by its relative path, so that no request names a path on disk."""
    assets = {}
    for path in _ROOT.rglob("*"):
        if path.is_file():
            body = path.read_bytes()
            assets[path.relative_to(_ROOT).as_posix()] = Asset(
                body,
                _CONTENT_TYPES.get(path.suffix, "text/plain"),
                f'"{hashlib.sha256(body).hexdigest()[:20]}"',
            )
    return assets
