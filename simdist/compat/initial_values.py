"""The holder of a model's initial parameters that copies of ``module_task.py`` from 0.3.0 to 0.6.0 import."""

from __future__ import annotations

from torch import Tensor

from simdist.program.mapped_tensors import map_to_file


class InitialValues:
    """Tensors by name, in memory or in temporary files."""

    def __init__(self, values: dict[str, Tensor]) -> None:
        self.shapes = {name: x.shape for name, x in values.items()}
        self._values = values

    def offload(self) -> None:
        """Move large values to files."""
        self._values = {name: map_to_file(x) for name, x in self._values.items()}

    def read(self) -> dict[str, Tensor]:
        """Return the values, which must not be modified."""
        return self._values
