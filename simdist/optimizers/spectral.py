"""The base class of Muon-like optimizers, and the shape-dependent factors by which they scale the learning rate."""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, TypeAlias

from pydantic import SerializeAsAny, ValidatorFunctionWrapHandler, WrapValidator, model_validator

from simdist.optimizers.adamw import AdamW
from simdist.optimizers.base import Rule, optimizers
from simdist.optimizers.lion import Lion
from simdist.optimizers.sgd import SGD
from simdist.settings import Coerced
from simdist.settings.named_config import ComponentKind

Scale = Literal["none", "spectral", "spectral_clipped", "rms", "dmin_dmax", "rank_comp"]


def update_scale(scale: Scale, m: int, n: int, low_rank: int) -> float:
    """Return the factor by which a Muon-like optimizer multiplies the learning rate of an m x n (out x in) matrix.

    ``low_rank`` is the update's rank. Papers use different ``scale`` formulas, so their learning rates do not transfer.

    >>> update_scale("spectral", 64, 16, 8), update_scale("spectral_clipped", 16, 64, 8), update_scale("none", 4, 2, 1)
    (2.0, 1.0, 1.0)
    """
    factors: dict[Scale, float] = {
        "none": 1.0,
        "spectral": math.sqrt(m / n),
        "spectral_clipped": math.sqrt(max(1.0, m / n)),
        "rms": 0.2 * math.sqrt(max(m, n)),
        "dmin_dmax": math.sqrt(min(m, n) / max(m, n)),
        "rank_comp": math.sqrt(min(m, n) / low_rank),
    }
    return factors[scale]


_AUXILIARY = ComponentKind(optimizers, Rule, "simdist.optimizers", default="adamw")


def _select_auxiliary(value: Any, _: ValidatorFunctionWrapHandler) -> Any:
    name = value.get("name", _AUXILIARY.default) if isinstance(value, Mapping) else value
    if not issubclass(type(value) if isinstance(value, Rule) else _AUXILIARY.resolve_class(name), AdamW | SGD | Lion):
        raise ValueError(f"got {getattr(name, 'name', name)!r} as the auxiliary optimizer; expected adamw, sgd or lion")
    return _AUXILIARY.instantiate(value)


#: The type of the ``auxiliary`` setting: AdamW, SGD or Lion. It is declared as AdamW so that the reference lists keys.
AuxiliarySetting: TypeAlias = Annotated[Coerced[SerializeAsAny[AdamW]], WrapValidator(_select_auxiliary)]


def accepts_auxiliary_sgd(kind: type[Rule]) -> bool:
    """Return whether an optimizer has an ``auxiliary`` setting of the type :data:`AuxiliarySetting`."""
    field = kind.model_fields.get("auxiliary")
    return field is not None and WrapValidator(_select_auxiliary) in field.metadata


class SpectralOptimizer(Rule, ABC):
    """Base class for Muon-like optimizers, which update hidden-layer matrices as a whole and use AdamW for the rest.

    Attributes:
        scale: factor on the learning rate for an m x n matrix: ``none`` is 1, ``spectral`` is sqrt(m/n),
            ``spectral_clipped`` is sqrt(max(1, m/n)), ``rms`` is 0.2 sqrt(max(m, n)), ``dmin_dmax`` is sqrt(min(m, n) /
            max(m, n)), ``rank_comp`` is sqrt(min(m, n) / r) for an update of rank r.
        auxiliary: AdamW for embeddings, head and vectors, with its own learning rate. ``name`` also selects ``sgd`` or
            ``lion``. For a schedule's ``outer`` or ``server`` optimizer, the default is that schedule's own SGD.
    """

    scale: Scale
    auxiliary: AuxiliarySetting = AdamW(lr=1e-3)

    by_matrix: ClassVar[bool] = True

    @model_validator(mode="before")
    @classmethod
    def _fill_auxiliary_defaults(cls, given: Any) -> Any:
        """Return the config ``given`` with default AdamW settings added for keys that ``given["auxiliary"]`` lacks."""
        if isinstance(given, dict) and isinstance(given.get("auxiliary"), dict):
            if given["auxiliary"].get("name", _AUXILIARY.default) != _AUXILIARY.default:
                return given
            given = {**given, "auxiliary": {**cls.model_fields["auxiliary"].default.model_dump(), **given["auxiliary"]}}
        return given

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" else self.auxiliary
