"""Products of groups of rows, as mixtures of experts have them, on shapes alone.

Torch computes them in every format (``F.grouped_mm``), but on the meta device it lets only bfloat16 pass.
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor, _meta_registrations


@cache
def allow_all_formats() -> torch.library.Library | None:
    """Let the meta device have them in any format from now on; None: this torch has no such products."""
    shapes_of = getattr(_meta_registrations, "meta_grouped_mm", None)
    if shapes_of is None:
        return None

    def product(
        a: Tensor,
        b: Tensor,
        offs: Tensor | None = None,
        bias: Tensor | None = None,
        out_dtype: torch.dtype | None = None,
    ) -> Tensor:
        found: Tensor = shapes_of(a.bfloat16(), b.bfloat16(), offs, bias)
        return found.to(out_dtype or a.dtype)

    # it holds as long as the library is there: the cache keeps it
    library = torch.library.Library("aten", "IMPL", "Meta")
    library.impl("_grouped_mm", product, allow_override=True)
    return library
