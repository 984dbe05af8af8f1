"""The options that supply encryption keys to commands that read or write stored data."""

from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated, Final

import typer

from raftalloc.config.options import Encryption

if TYPE_CHECKING:
    from raftalloc.security.keyring import Keyring

_PANEL: Final = "Encryption keys"


@dataclass(frozen=True, slots=True, repr=False)
class KeyOptions:
    """The sources of the `encryption` section, as options."""

    key_file: Annotated[
        str,
        typer.Option(
            "--key-file",
            metavar="FILE",
            help="File that holds the keys. Default: the source that RAFTALLOC_ENCRYPTION_* names.",
            rich_help_panel=_PANEL,
        ),
    ] = ""
    key_env: Annotated[
        str,
        typer.Option(
            "--key-env",
            metavar="NAME",
            help="Environment variable that holds the keys.",
            rich_help_panel=_PANEL,
        ),
    ] = ""
    key_command: Annotated[
        str,
        typer.Option(
            "--key-command",
            metavar="COMMAND",
            help="Command that prints the keys.",
            rich_help_panel=_PANEL,
        ),
    ] = ""

    def load(self) -> Keyring:
        """Fetch the keys, or return `NO_ENCRYPTION` if no source is set. Raises ConfigError."""
        given = Encryption(self.key_file, self.key_env, self.key_command)
        return (Encryption.from_environment() if given == Encryption() else given).load()
