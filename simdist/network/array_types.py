"""What numbers about links and flows are kept in."""

from __future__ import annotations

from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Floats: TypeAlias = "npt.NDArray[np.float64]"
#: the links that a flow crosses, by their places in a network
Links: TypeAlias = "tuple[int, ...]"
