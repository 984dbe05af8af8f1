"""Let enum options accept every spelling of a keyword: best_fit, best-fit or BestFit."""

import copy
import inspect
from enum import StrEnum
from typing import Annotated, get_args, get_origin

import typer

from raftalloc.errors import InvalidRequest
from raftalloc.values.keywords import parse_keyword


def with_keyword_parser(parameter: inspect.Parameter) -> inspect.Parameter:
    """Give an enum parameter the shared keyword parser. Return any other parameter unchanged."""
    if get_origin(parameter.annotation) is not Annotated:
        return parameter
    declared, info, *_ = get_args(parameter.annotation)
    enum_type = declared
    while get_args(enum_type):  # The option may be optional, repeatable or both.
        enum_type = get_args(enum_type)[0]
    if not (isinstance(enum_type, type) and issubclass(enum_type, StrEnum)):
        return parameter
    members = {member.value: member for member in enum_type}

    def keyword(text: str) -> StrEnum:
        try:
            return members[parse_keyword(text, members, field=parameter.name)]
        except InvalidRequest as error:
            raise typer.BadParameter(f"{error.problem}; {error.remedy}") from None

    info = copy.copy(info)
    info.parser = keyword
    info.metavar = info.metavar or f"<{'|'.join(members)}>"
    info.autocompletion = lambda: list(members)
    return parameter.replace(annotation=Annotated[declared, info])
