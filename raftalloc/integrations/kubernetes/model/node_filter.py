"""A pod's node selector, required node affinity and tolerations.

Each is evaluated here with the semantics of Kubernetes, and translated for raftalloc. A selector that
raftalloc's constraints cannot express, such as one with alternatives, becomes a *marker*: the
controller puts that attribute on the matching nodes, and the request only requires it to exist.
"""

import re
from dataclasses import dataclass
from functools import cached_property
from hashlib import blake2b
from typing import TYPE_CHECKING, Final, NamedTuple

from raftalloc.api.v1.types_pb2 import Constraint, Terms
from raftalloc.core.model.quantities import NAME_BYTES_MAX
from raftalloc.integrations.kubernetes.model.naming import DOMAIN, NAME_ATTRIBUTE

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from raftalloc.integrations.kubernetes.apiserver.api import Object

SOFT_EFFECT: Final = "PreferNoSchedule"
TAINTS_MAX: Final = 16
"""raftalloc's limit on the taints of a node, and on the tolerations of a request."""
CORDON_TAINTS: Final = tuple(
    f"node.kubernetes.io/{name}" for name in ("not-ready", "unreachable", "unschedulable")
)
"""Taints that become a cordon instead."""

_CONSTRAINTS_MAX: Final = 13  # The controller adds up to three of its own.
_VALUES_MAX: Final = 64
_CHARACTERS_MAX: Final = 1_500
"""Each role of a gang repeats its selector, and raftalloc limits their size together."""
_EFFECTS: Final = ("NoSchedule", "NoExecute", SOFT_EFFECT)
_INTEGER: Final = re.compile(r"-?[0-9]{1,18}")
_OPERATORS: Final = {
    "In": Constraint.OPERATOR_IN,
    "NotIn": Constraint.OPERATOR_NOT_IN,
    "Exists": Constraint.OPERATOR_EXISTS,
    "DoesNotExist": Constraint.OPERATOR_NOT_EXISTS,
    "Gt": Constraint.OPERATOR_GT,
    "Lt": Constraint.OPERATOR_LT,
}


class Requirement(NamedTuple):
    """A condition on one node label. The node's name counts as the label `NAME_ATTRIBUTE`."""

    key: str
    operator: str
    values: tuple[str, ...]

    def matches(self, labels: Mapping[str, str]) -> bool:
        value = labels.get(self.key)
        if self.operator in ("In", "NotIn"):
            return (value in self.values) == (self.operator == "In")
        if self.operator in ("Exists", "DoesNotExist"):
            return (value is not None) == (self.operator == "Exists")
        if not (value and _INTEGER.fullmatch(value) and _INTEGER.fullmatch(self.values[0])):
            return False
        difference = int(value) - int(self.values[0])
        return difference > 0 if self.operator == "Gt" else difference < 0

    @property
    def fits_constraint(self) -> bool:
        """Whether one of raftalloc's constraints can express it."""
        if self.operator in ("Gt", "Lt") and not _INTEGER.fullmatch(self.values[0]):
            return False
        return len(self.key) <= NAME_BYTES_MAX and len(self.values) <= _VALUES_MAX


def parse_requirement(expression: Object) -> Requirement:
    values = tuple(expression.get("values", ()))
    return Requirement(expression["key"], expression["operator"], values)


def _matches_all(requirements: Iterable[Requirement], labels: Mapping[str, str]) -> bool:
    return all(requirement.matches(labels) for requirement in requirements)


@dataclass(frozen=True)
class NodeSelector:
    """Matches a node that meets all of `required`, and all of one alternative if there are any."""

    required: tuple[Requirement, ...] = ()
    alternatives: tuple[tuple[Requirement, ...], ...] = ()

    def matches(self, labels: Mapping[str, str]) -> bool:
        if not _matches_all(self.required, labels):
            return False
        return not self.alternatives or any(
            _matches_all(term, labels) for term in self.alternatives
        )

    @cached_property
    def marker(self) -> str:
        """The attribute to put on matching nodes, or "" if constraints can express the selector."""
        is_plain = not self.alternatives and len(self.required) <= _CONSTRAINTS_MAX
        size = sum(len(text) for each in self.required for text in (each.key, *each.values))
        is_short = size <= _CHARACTERS_MAX
        if is_plain and is_short and all(each.fits_constraint for each in self.required):
            return ""
        digest = blake2b(repr((self.required, self.alternatives)).encode(), digest_size=8)
        return f"{DOMAIN}matches-{digest.hexdigest()}"

    def to_constraints(self) -> list[Constraint]:
        if self.marker:
            return [Constraint(key=self.marker, operator=Constraint.OPERATOR_EXISTS)]
        return [
            Constraint(key=key, operator=_OPERATORS[operator], values=values)
            for key, operator, values in self.required
        ]


def parse_selector(node_selector: Mapping[str, str], terms: Iterable[Object]) -> NodeSelector:
    """Combine a pod's `nodeSelector` with the terms of its required node affinity."""
    required = [Requirement(key, "In", (value,)) for key, value in sorted(node_selector.items())]
    alternatives = tuple(map(_parse_term, terms))
    if len(alternatives) == 1:
        return NodeSelector((*required, *alternatives[0]))
    return NodeSelector(tuple(required), alternatives)


def _parse_term(term: Object) -> tuple[Requirement, ...]:
    expressions = [
        *term.get("matchExpressions", ()),
        # The only field that Kubernetes can match is the node's name.
        *({**field, "key": NAME_ATTRIBUTE} for field in term.get("matchFields", ())),
    ]
    if not expressions:
        return (Requirement(NAME_ATTRIBUTE, "In", ("",)),)  # An empty term matches no node.
    return tuple(map(parse_requirement, expressions))


class Taint(NamedTuple):
    """A node taint."""

    key: str
    value: str
    effect: str

    @property
    def name(self) -> str:
        """The taint's key in raftalloc. It includes the effect, because tolerations match on it."""
        return f"{self.key}:{self.effect}"[-NAME_BYTES_MAX:]


class Toleration(NamedTuple):
    """A pod's toleration. An empty key or effect, or a value of None, matches any."""

    key: str
    value: str | None
    effect: str

    def covers(self, taint: Taint) -> bool:
        return (
            self.key in ("", taint.key)
            and self.value in (None, taint.value)
            and self.effect in ("", taint.effect)
        )


class NodeFilter(NamedTuple):
    """The nodes that a pod selects and tolerates."""

    selector: NodeSelector
    tolerations: tuple[Toleration, ...]

    def matches(self, labels: Mapping[str, str], taints: Iterable[Taint]) -> bool:
        return self.selector.matches(labels) and tolerates(self.tolerations, taints)


def tolerates(tolerations: Collection[Toleration], taints: Iterable[Taint]) -> bool:
    hard = (taint for taint in taints if taint.effect != SOFT_EFFECT)
    return all(any(toleration.covers(taint) for toleration in tolerations) for taint in hard)


def parse_tolerations(tolerations: Iterable[Object]) -> tuple[Toleration, ...]:
    return tuple(
        Toleration(
            toleration.get("key", ""),
            None if toleration.get("operator") == "Exists" else toleration.get("value", ""),
            toleration.get("effect", ""),
        )
        for toleration in tolerations
    )


def translate_tolerations(
    tolerations: Collection[Toleration], known: Iterable[Taint]
) -> list[Terms.Toleration]:
    """Translate a pod's tolerations to raftalloc's, each of which names one key and effect.

    A toleration without an effect becomes one per effect. raftalloc cannot match on the effect alone
    or take more than 16 tolerations. In those cases, the result instead names each of the `known`
    taints of the current nodes that the pod tolerates.
    """
    if Toleration("", None, "") in tolerations:
        return [Terms.Toleration()]  # It tolerates everything.
    tolerations = [toleration for toleration in tolerations if toleration.key not in CORDON_TAINTS]
    names_and_values = {
        (Taint(toleration.key, "", effect).name, toleration.value)
        for toleration in tolerations
        for effect in ([toleration.effect] if toleration.effect else _EFFECTS)
    }
    if len(names_and_values) > TAINTS_MAX or not all(toleration.key for toleration in tolerations):
        names_and_values = {
            (taint.name, toleration.value)
            for taint in known
            for toleration in tolerations
            if toleration.covers(taint)
        }
    return [
        Terms.Toleration(key=name, values=[] if value is None else [value])
        for name, value in sorted(names_and_values, key=repr)
    ]
