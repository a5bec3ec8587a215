"""Type aliases for per-link and per-flow data."""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Floats: TypeAlias = "npt.NDArray[np.float64]"
#: Indices of the links that a flow crosses.
Links: TypeAlias = "tuple[int, ...]"
