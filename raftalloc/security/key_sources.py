"""Load encryption keys from a file, an environment variable or a command.

Any text from a source may be a secret, so errors never quote it.
"""

import os
import select
import shlex
import subprocess
import time
from pathlib import Path
from typing import Final

from raftalloc.errors import ConfigError
from raftalloc.security.keyring import NO_ENCRYPTION, Keyring, looks_like_key

TEXT_BYTES_MAX: Final = 64 << 10
COMMAND_SECONDS_MAX: Final = 30
_now: Final = time.monotonic  # noqa: TID251 - times a real process, before the replica has a clock


def load_keys(file: str, variable: str, command: str) -> Keyring:
    """Load the keys from the one source that is not empty, if any. Raises ConfigError."""
    if sum(map(bool, (file, variable, command))) > 1:
        raise ConfigError("several sources of keys are set; use a file, a variable or a command")
    if file:
        return read_key_file(file)
    if variable:
        return _read_variable(variable)
    return _run_command(command) if command else NO_ENCRYPTION


def refuse_literal_key(setting: str, text: str) -> None:
    """Raise ConfigError if a key was given in place of a name, which errors would quote."""
    if looks_like_key(text):
        raise ConfigError(f"{setting}: got a secret key instead of a name; keep it in a key file")


def read_key_file(path: str) -> Keyring:
    """Read the keys in a file. Raises ConfigError."""
    refuse_literal_key("key file", path)
    try:
        with Path(path).open("rb") as file:
            return _parse(file.read(TEXT_BYTES_MAX + 1), path)
    except OSError as error:
        raise ConfigError(
            f"{path}: the key file cannot be read ({error.strerror}); restore it, or for a new "
            "deployment create it with `raftalloc keys generate`"
        ) from None


def _read_variable(name: str) -> Keyring:
    refuse_literal_key("encryption.key_env", name)
    if name not in os.environ:
        raise ConfigError(f"encryption.key_env: {name} is not set; set it to the keys")
    return _parse(os.fsencode(os.environ[name]), f"environment: {name}")


def _run_command(command: str) -> Keyring:
    """Run a command, without a shell, and read the keys that it prints. Raises ConfigError."""
    source = "encryption.key_command"
    try:
        code, output = _capture(shlex.split(command) or [""])
    except subprocess.TimeoutExpired:
        problem = f"did not finish in {COMMAND_SECONDS_MAX} s"
    except OSError as error:
        problem = f"cannot be started ({error.strerror})"
    except ValueError:
        problem = "has an unclosed quotation"
    else:
        if code == 0:
            return _parse(output, source)
        problem = f"exited with code {code}"
    raise ConfigError(f"{source}: {problem}; run it by hand, and check that it prints the keys")


def _capture(words: list[str]) -> tuple[int, bytes]:
    """Return a command's exit code and output, ending it once the output is too long."""
    silent = subprocess.DEVNULL
    with subprocess.Popen(words, stdin=silent, stdout=subprocess.PIPE, stderr=silent) as process:
        assert process.stdout is not None
        deadline = _now() + COMMAND_SECONDS_MAX
        output = b""
        poller = select.poll()
        poller.register(process.stdout, select.POLLIN)
        try:
            while len(output) <= TEXT_BYTES_MAX:
                remaining = deadline - _now()
                if remaining <= 0 or not poller.poll(remaining * 1000):
                    raise subprocess.TimeoutExpired("", COMMAND_SECONDS_MAX)
                part = os.read(process.stdout.fileno(), TEXT_BYTES_MAX)
                if not part:
                    return process.wait(remaining), output
                output += part
            return 0, output
        finally:
            process.kill()


def _parse(content: bytes, source: str) -> Keyring:
    if len(content) > TEXT_BYTES_MAX:
        raise ConfigError(f"{source}: exceeds {TEXT_BYTES_MAX >> 10} KiB; supply only the keys")
    keyring = Keyring.parse(content.decode("utf-8-sig", errors="replace"), source)
    if not keyring.is_enabled:
        raise ConfigError(f"{source}: has no key; create one with `raftalloc keys generate`")
    return keyring
