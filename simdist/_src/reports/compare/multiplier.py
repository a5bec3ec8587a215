"""A method's token multiplier as it was measured or given."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from simdist._src.runs.storage.grouping import NATIVE_CODECS, select_method_settings


class MethodKind(NamedTuple):
    """What tells two methods apart for the error of a step in size. Tuned rates and momenta do not.

    Attributes:
        optimizer: the registered names of its optimizers.
        exchange: the settings of its schedule and compressors, and its codecs other than casts.
    """

    optimizer: tuple[str, ...] = ()
    exchange: tuple[str, ...] = ()

    @classmethod
    def read(cls, scenario: Mapping[str, Any]) -> MethodKind:
        """Return the kind of a stored scenario's method."""
        settings = select_method_settings(scenario)
        names = [
            str(value) for key, value in settings.items() if key.startswith("optimizer.") and key.endswith(".name")
        ]
        exchange = [
            f"{key}={value}"
            for key, value in sorted(settings.items())
            if key.startswith(("schedule.", "compression.", "wire.")) and value not in (None, *NATIVE_CODECS.values())
        ]
        return cls((*names,), (*exchange,))


@dataclass(frozen=True)
class TokenMultiplier:
    """The tokens that a method needs for the baseline's loss, over the baseline's.

    Attributes:
        value: the geometric mean over seeds; infinite if a seed never reaches the loss.
        by_seed: each seed's multiplier; infinite if it never reaches the loss.
        source: ``budgets`` if it is read from the final losses of finished budgets, ``curves`` if from losses in the
            middle of a run, whose schedule has not ended, and ``given`` if the user specified it.
        bound: ``upper`` if a seed's first loss already beats the baseline's, so that the multiplier is at most
            ``limit``. ``lower`` if a seed's last loss misses it, so that it is above ``limit``. Otherwise None.
        limit: the bound, for which a seed that misses the loss counts with all its tokens; None without a bound.
        is_baseline: whether this is the method to which the others refer.
        overshoot: the logarithm of the factor by which an upper bound may exceed the truth.
        parameters: the size of the model on which it was measured; None if it was given, or the size is unknown.
    """

    value: float
    by_seed: Mapping[int, float] = field(default_factory=dict)
    source: Literal["budgets", "curves", "given"] = "given"
    bound: Literal["upper", "lower"] | None = None
    limit: float | None = None
    is_baseline: bool = False
    overshoot: float = 0.0
    parameters: int | None = None
    kind: MethodKind = field(default_factory=MethodKind)

    @property
    def shown(self) -> float:
        """The multiplier or its bound, which is finite."""
        return self.limit or self.value

    @property
    def text(self) -> str:
        """The multiplier or its bound, such as ``1.24×`` or ``over 2.00×``."""
        if self.bound is None:
            return f"{self.value:.2f}×"
        return f"{'at most' if self.bound == 'upper' else 'over'} {self.limit:.2f}×"
