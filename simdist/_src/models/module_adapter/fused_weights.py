"""Location of the separate matrices in a fused weight, such as q, k and v in one attention projection."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Annotated, Self, TypeAlias

from pydantic import Field, model_validator

from simdist._src.base.errors import InputError
from simdist._src.base.settings import NonNegativeInt, PositiveInt, Settings
from simdist._src.worker.program.weight_layout import Fusion, WeightLayout

Sizes: TypeAlias = Annotated[tuple[PositiveInt, ...], Field(min_length=1)]


class SplitLayout(Settings):
    """The explicit layout of a fused weight, for ``workload.split``.

    Attributes:
        sizes: Number of output features of each matrix.
        count: Number of equal consecutive slices, instead of ``sizes``.
        dim: The dimension that holds the output features. If null, it is traced in the forward pass.
        interleaved: Whether ``sizes`` repeats along the dimension, for example once per attention head.
    """

    sizes: Sizes | None = None
    count: PositiveInt | None = None
    dim: NonNegativeInt | None = None
    interleaved: bool = False

    @model_validator(mode="after")
    def _check_sizes(self) -> Self:
        if (self.sizes is None) == (self.count is None) or (self.interleaved and self.sizes is None):
            raise ValueError(
                f"got {self.model_dump(exclude_defaults=True)}; expected either count, or sizes with an optional "
                "interleaved"
            )
        return self


#: How to split a fused weight: a number of matrices, their sizes, or an explicit layout.
SplitSetting: TypeAlias = PositiveInt | Sizes | SplitLayout


def count_parts(setting: SplitSetting) -> int:
    """Return the number of matrices that a value of ``workload.split`` describes."""
    layout = to_layout(setting)
    return layout.count or len(layout.sizes or ())


def resolve_fusion(
    name: str, shape: tuple[int, ...], weight: WeightLayout, setting: SplitSetting
) -> tuple[int, Fusion]:
    """Return the dimension and the parts that a value of ``workload.split`` describes for the parameter ``name``.

    A number or a list means the parts into which the module slices the outputs, if it matches them. Otherwise it means
    consecutive slices of the outputs. A :class:`SplitLayout` is taken literally.

    Raises:
        InputError: If the setting does not fit the shape, or would mix the parts that the module separates.
    """
    layout = to_layout(setting)
    shown = layout.model_dump(exclude_defaults=True) if layout is setting else layout.count or list(layout.sizes or ())
    got = f"workload.split: got {shown} for {name!r} of shape {shape}"
    dim = weight.get_output_dim(len(shape)) if layout.dim is None else layout.dim
    if dim is None:
        raise InputError(f"{got}, whose outputs are unknown; expected their dimension too, as in {{count: 2, dim: 0}}")
    if len(shape) < max(2, dim + 1):
        raise InputError(f"{got}; expected a parameter with at least {max(2, dim + 1)} dimensions")
    length = shape[dim]
    traced = None if layout is setting else weight.fusion
    if traced and (layout.count == len(traced.sizes) or layout.sizes == tuple(traced.groups * n for n in traced.sizes)):
        return dim, traced
    if layout.count and length % layout.count:
        raise InputError(f"{got}; expected a divisor of {length} (dimension {dim}), or a list of sizes")
    sizes = layout.sizes or (length // count_parts(setting),) * count_parts(setting)
    groups, rest = divmod(length, sum(sizes))
    if rest or (groups > 1 and not layout.interleaved):
        total = f"a divisor of {length}" if layout.interleaved else length
        raise InputError(f"{got}; expected sizes that add up to {total} (dimension {dim})")
    if traced and (layout.count or traced.groups > 1) and not _is_aligned(sizes, traced):
        raise InputError(
            f"{got}, but the module slices its outputs into {traced.groups} x {list(traced.sizes)}; expected "
            f"{len(traced.sizes)}, or {{sizes: {list(sizes)}}} for consecutive slices that mix these parts"
        )
    return dim, Fusion(sizes, groups)


def to_layout(setting: SplitSetting) -> SplitLayout:
    """Return a value of ``workload.split`` in its explicit form."""
    if isinstance(setting, SplitLayout):
        return setting
    return SplitLayout(count=setting) if isinstance(setting, int) else SplitLayout(sizes=setting)


def _is_aligned(sizes: Sequence[int], traced: Fusion) -> bool:
    """Return whether consecutive slices only subdivide the ``traced`` parts, or only join whole parts or groups."""
    bounds = set(accumulate(sizes))
    parts = set(accumulate(traced.sizes * traced.groups))
    groups = set(accumulate([sum(traced.sizes)] * traced.groups))
    return parts <= bounds or bounds <= (parts if traced.groups == 1 else groups)
