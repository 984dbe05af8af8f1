"""Recognize the generated ending of an agent ID: that of a pod, a UUID, a hash, a time or a number.

A retried command is compared with these results, so they must not change within a rules version.
"""

import re
from typing import Final

UNNAMED: Final = "unnamed"
"""The type of the IDs that are generated from their first character."""

_POD: Final = "[bcdfghjklmnpqrstvwxz24-9]"
"""The alphabet of Kubernetes' random names, which has no vowels."""
_HEX: Final = "[0-9a-fA-F]"
_UNMISTAKABLE: Final = re.compile(
    rf"""(?:
        (?:^|[-_.:@/]) {_HEX}{{8}} (?:[-_]{_HEX}{{4}}){{3}} [-_]{_HEX}{{12}}  # UUID
        | [-_] (?:{_POD}{{6,10}}|[0-9a-f]{{8,10}}) [-_]{_POD}{{5}}  # Pod of a Deployment or CronJob
        | [-_.:@/] ip (?:-[0-9]{{1,3}}){{4}}  # Host name on EC2
        | [-_.:@/] 20[0-9]{{2}} (?:-[0-9]{{2}}){{2}} (?:T[0-9]+Z?)?  # Date
    )(?![0-9A-Za-z])""",
    re.VERBOSE,
)
"""Whatever follows one of these belongs to the instance too."""
_RANDOM: Final = re.compile(
    rf"[0-9]{{4,}}|{_HEX}{{8,}}|(?=.*[0-9]){_HEX}{{6,}}"  # Process ID, timestamp or hash
    r"|[0-9]{8}T[0-9]+Z?|[0-7][0-9A-Za-z]{25}"  # ISO time or ULID
)
_POD_SUFFIX: Final = re.compile(rf"(?!https$|[a-z]+sql$|gpt[0-9]){_POD}{{5,15}}")
"""In a name that was cut to 63 characters, it follows a part of the template's hash directly."""
_ORDINAL: Final = re.compile("[0-9]{1,3}")
_LAST_PART: Final = re.compile("(.+)([-_.:@/])([0-9A-Za-z]+)")
_NUMBERED_TWICE: Final = re.compile("(.+_[0-9]{1,3})_[0-9]+")


def strip_generated(agent_id: str) -> str:
    """Return the part of an ID that a person chose.

    Only one ordinal is removed, since `tenant-1-0` and `tenant-2-0` are of different StatefulSets.
    """
    if found := _UNMISTAKABLE.search(agent_id):
        return agent_id[: found.start()] or UNNAMED
    if found := _NUMBERED_TWICE.fullmatch(agent_id):
        return found[1]
    name = agent_id
    has_ordinal = False
    while found := _LAST_PART.fullmatch(name):
        rest, separator, part = found.groups()
        if _ORDINAL.fullmatch(part) and separator != "." and not has_ordinal:
            has_ordinal = True
        elif not (_RANDOM.fullmatch(part) or (separator == "-" and _POD_SUFFIX.fullmatch(part))):
            break
        name = rest
    return UNNAMED if _RANDOM.fullmatch(name) else name
