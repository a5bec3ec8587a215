"""A compressor or codec for each group of parameters, selected by the optimizers' roles or by name."""

from __future__ import annotations

from collections.abc import Mapping
from fnmatch import fnmatchcase
from functools import reduce
from typing import Annotated, Any

from pydantic import BeforeValidator, Field, SerializeAsAny
from torch import Tensor

from simdist._src.base.errors import InputError, suggest
from simdist._src.base.settings import Coerced
from simdist._src.base.settings.registry import parse_call
from simdist._src.training.aggregation.aggregation import COMPRESSION, Aggregation, compressions
from simdist._src.training.aggregation.codec_mean import CodecMean
from simdist._src.training.aggregation.compression import Compression, ReductionContext
from simdist._src.worker.codecs import Codec, codecs
from simdist._src.worker.program.step_pattern import StepPattern

_ROLES = ("matrix", "embedding", "head", "vector")
_ROLE_ALIASES = {"hidden": "matrix", "vectors": "vector"}


def _is_codec(value: Any) -> bool:
    if isinstance(value, str):
        name = parse_call("compressor or codec", value)[0]
        if compressions.has_name(name):
            return False
        if ":" not in name and not codecs.has_name(name):
            known = [*compressions.names(), *codecs.names()]
            raise InputError(
                f"got {name!r}; expected a compressor or codec from `simdist list codecs`.{suggest(name, known)}"
            )
        value = codecs.get(name)
    return isinstance(value, Codec) or (isinstance(value, type) and issubclass(value, Codec))


def _instantiate(value: Any) -> Aggregation | None:
    if value is None:
        return None
    if _is_codec(value):
        codec = CodecMean(codec=value)
        if parse_call("codec", codec.codec)[0] in compressions.names():  # a saved scenario would load the compressor
            raise InputError(f"got the codec {codec.codec!r}; expected the compressor of that name, or error_feedback")
        return codec
    if isinstance(value, str):
        name, settings = parse_call(compressions.kind, value)
        value = {"name": name, **settings}
    method: Aggregation = COMPRESSION.instantiate(value)
    if method.whole or isinstance(method, Grouped):
        raise InputError(f"got {method.name!r}, which acts on the whole model; expected a method for single tensors")
    return method


_GroupMethod = Annotated[Coerced[SerializeAsAny[Aggregation] | None], BeforeValidator(_instantiate)]


@compressions.register("grouped")
class Grouped(Compression):
    """A compressor or codec for each role or name pattern, such as sparse embeddings with a low-rank head.

    The name may be left out: ``{groups: {embedding: touched_rows, head: powersgd(rank=4), "*": bf16}}``. A parameter
    belongs to the longest pattern that matches its name, else to its role, else to ``*``. Parameters without a group,
    and those that their method skips, are averaged in ``wire.grads``.

    Paper: None.

    Bytes: Those of each parameter's method. A codec that takes s(d) bytes for d elements sends ``2 (n - 1) s(ceil(d /
    n))`` between n replicas, and ``(n - 1) s(d)`` if there are two or its payloads must be gathered.

    Checked against: Each method on its own (``tests/extras/catalog/aggregation/test_grouped.py``).

    Attributes:
        groups: maps a role (``matrix`` or ``hidden``, ``embedding``, ``head``, ``vector``) or a pattern such as
            ``blocks.0.*`` to a compressor, a codec, or null for neither. A tied head has the role ``embedding``.
    """

    name: str = "grouped"
    groups: dict[str, _GroupMethod] = Field(default_factory=dict)

    def _find_group(self, name: str, role: str) -> str | None:
        """Return the key of a parameter's group. The order of the keys is irrelevant, because hashes ignore it."""
        patterns = [key for key in self.groups if key != "*" and fnmatchcase(name, key)]
        roles = [key for key in self.groups if _ROLE_ALIASES.get(key, key) == role]
        default = "*" if "*" in self.groups else None
        return max(patterns or roles, key=lambda key: (len(key), key), default=default)

    def select_for_parameter(self, name: str, role: str) -> Aggregation | None:
        key = self._find_group(name, role)
        method = None if key is None else self.groups[key]
        return None if method is None else method.select_for_parameter(name, role)

    def list_compressors(self) -> list[Aggregation]:
        return [method for method in self.groups.values() if method is not None]

    def describe_setting(self) -> str:
        groups = (f"{key}: {method.describe_setting() if method else 'null'}" for key, method in self.groups.items())
        return f"{{{', '.join(groups)}}}"

    def review_parameters(self, roles: Mapping[str, str], compressed: set[str]) -> list[str]:
        used = {self._find_group(name, roles[name]) for name in compressed}
        occupied = {self._find_group(name, role) for name, role in roles.items()}
        notes = []
        for key, method in self.groups.items():
            if _ROLE_ALIASES.get(key, key) not in _ROLES and not any(fnmatchcase(name, key) for name in roles):
                raise InputError(
                    f"groups: got {key!r}, which matches no trained parameter; expected {', '.join(_ROLES)}, or names "
                    f"such as {', '.join(list(roles)[:8])}.{suggest(key, [*_ROLES, *roles])}"
                )
            if method is None or key in used:
                continue
            reason = "it skips these parameters, or they are sent as factors (see optimizer.factor_codec)"
            if key not in occupied:
                reason = "the group is empty" + ("; a tied head has the role embedding" if key == "head" else "")
            notes.append(f"groups.{key}: {method.describe_setting()} has no effect because {reason}")
        return notes

    @property
    def step_pattern(self) -> StepPattern:
        return reduce(StepPattern.combine, (method.step_pattern for method in self.list_compressors()), StepPattern())

    @property
    def tracks_group_mean(self) -> bool:
        return any(method.tracks_group_mean for method in self.list_compressors())

    @property
    def spans_shards(self) -> bool:
        return any(method.spans_shards for method in self.list_compressors())

    def check(self, axis: str) -> None:
        for method in self.list_compressors():
            method.check(axis)

    def check_members(self, members: int) -> None:
        for method in self.list_compressors():
            method.check_members(members)

    def init(self, link: ReductionContext, x: Tensor) -> Any:
        raise InputError(_WRAPPED)

    async def mean(self, x: Tensor, state: Any, link: ReductionContext) -> tuple[Tensor, Any]:
        raise InputError(_WRAPPED)


#: Reductions call the result of ``select_for_parameter``, which a method that wraps this one would bypass.
_WRAPPED = "got 'grouped' inside another method; expected it directly under compression, with that method in a group"
