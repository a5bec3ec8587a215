"""The base class of Muon-like optimizers, and the shape-dependent factors by which they scale the learning rate."""

from __future__ import annotations

import math
from abc import ABC
from collections.abc import Mapping
from typing import Annotated, Any, ClassVar, Literal, TypeAlias

from pydantic import SerializeAsAny, ValidationInfo, ValidatorFunctionWrapHandler, WrapValidator, model_validator

from simdist._src.base.settings import Coerced
from simdist._src.base.settings.named_config import ComponentKind, to_plain_data
from simdist._src.training.optimizers.adamw import AdamW
from simdist._src.training.optimizers.base import Rule, optimizers
from simdist._src.training.optimizers.lion import Lion
from simdist._src.training.optimizers.sgd import SGD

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


_AUXILIARY = ComponentKind(optimizers, Rule, "simdist._src.training.optimizers", default="adamw")


def _select_auxiliary(value: Any, _: ValidatorFunctionWrapHandler) -> Any:
    name = value.get("name", _AUXILIARY.default) if isinstance(value, Mapping) else value
    if not issubclass(type(value) if isinstance(value, Rule) else _AUXILIARY.resolve_class(name), AdamW | SGD | Lion):
        raise ValueError(f"got {getattr(name, 'name', name)!r} as the auxiliary optimizer; expected adamw, sgd or lion")
    return _AUXILIARY.instantiate(value)


def _inherit_rate(value: Any, validate: ValidatorFunctionWrapHandler, info: ValidationInfo) -> Any:
    """Validate an auxiliary optimizer. If it has no rate of its own, give it the enclosing optimizer's ``lr``.

    That rate is marked as unset. It is therefore saved as null, and follows any later override of ``lr``.
    """
    lr = info.data.get("lr", 1.0)  # an invalid rate has its own error
    if isinstance(value, str | type):
        value = {"name": value}
    if isinstance(value, Mapping) and value.get("lr") is None:
        auxiliary = validate({**value, "lr": lr})
    elif isinstance(value, Rule) and "lr" not in value.model_fields_set:
        auxiliary = validate(value.model_copy(update={"lr": lr}))
    else:
        return validate(value)
    auxiliary.model_fields_set.remove("lr")
    return auxiliary


#: The type of the ``auxiliary`` setting: AdamW, SGD or Lion. It is declared as AdamW so that the reference lists keys.
AuxiliarySetting: TypeAlias = Annotated[
    Coerced[SerializeAsAny[AdamW]], WrapValidator(_select_auxiliary), WrapValidator(_inherit_rate)
]
#: The type of an ``auxiliary`` setting that is AdamW or null.
OptionalAuxiliary: TypeAlias = Annotated[Coerced[AdamW | None], WrapValidator(_inherit_rate)]


def make_default_auxiliary(**settings: Any) -> AdamW:
    """Return an AdamW whose rate is an unset placeholder, which the enclosing optimizer replaces with its own."""
    return AdamW.model_construct(set(settings), lr=1.0, **settings)


def accepts_auxiliary_sgd(kind: type[Rule]) -> bool:
    """Return whether an optimizer has an ``auxiliary`` setting of the type :data:`AuxiliarySetting`."""
    field = kind.model_fields.get("auxiliary")
    return field is not None and WrapValidator(_select_auxiliary) in field.metadata


class SpectralOptimizer(Rule, ABC):
    """Base class for Muon-like optimizers, which update hidden-layer matrices as a whole and use AdamW for the rest.

    Attributes:
        scale: factor on the learning rate for m outputs and n inputs: ``none`` is 1, ``spectral`` is sqrt(m/n),
            ``spectral_clipped`` is sqrt(max(1, m/n)), ``rms`` is 0.2 sqrt(max(m, n)), ``dmin_dmax`` is sqrt(min(m, n) /
            max(m, n)), ``rank_comp`` is sqrt(min(m, n) / r) for an update of rank r.
        auxiliary: AdamW for embeddings, head and vectors. Its ``lr`` follows this optimizer's unless it is set.
            ``name`` also selects ``sgd`` or ``lion``. For a schedule's ``outer`` or ``server`` optimizer, the default
            is that schedule's own SGD.
    """

    scale: Scale
    auxiliary: AuxiliarySetting = make_default_auxiliary()

    by_matrix: ClassVar[bool] = True

    @model_validator(mode="before")
    @classmethod
    def _fill_auxiliary_defaults(cls, given: Any) -> Any:
        """Return the config ``given`` with default AdamW settings added for keys that ``given["auxiliary"]`` lacks."""
        if isinstance(given, dict) and isinstance(given.get("auxiliary"), dict):
            if given["auxiliary"].get("name", _AUXILIARY.default) != _AUXILIARY.default:
                return given
            given = {
                **given,
                "auxiliary": to_plain_data(cls.model_fields["auxiliary"].default, ()) | given["auxiliary"],
            }
        return given

    def rule_for(self, role: str) -> Rule:
        return self if role == "matrix" else self.auxiliary
