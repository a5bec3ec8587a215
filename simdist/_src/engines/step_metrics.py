"""The way of a step's losses and diagnostics from the workers' tensors to Python numbers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_map_only

from simdist._src.worker.program.rank_collapse import RANK_LOSS


class HostCopy[T]:
    """A copy of the tensors in ``values`` to the host, which a GPU makes when it gets there.

    Attributes:
        is_late: Whether any tensor is on an accelerator, so that reading it at once would wait for the device.
    """

    def __init__(self, values: T) -> None:
        devices: set[str] = set()

        def fetch(x: Tensor) -> Tensor:
            if x.is_cpu or x.is_meta:
                return x.detach().clone()  # a later step may count on in place
            devices.add(x.device.type)
            return x.detach().to("cpu", non_blocking=x.is_cuda)

        self._values: T = tree_map_only(Tensor, fetch, values)
        self._copied = torch.cuda.current_stream().record_event() if "cuda" in devices else None
        self.is_late = bool(devices)

    def read(self) -> T:
        """Return the values. This waits only for the kernels that were launched before the copy."""
        if self._copied is not None:
            self._copied.synchronize()
        return self._values


def read_observations(observations: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the rows that a worker has observed, with Python numbers."""
    rows = []
    for row in observations:
        if RANK_LOSS in row:
            rows += [{**row, **report} for report in row[RANK_LOSS].read()]
        else:
            rows.append({name: to_python_scalar(value) for name, value in row.items()})
    return rows


def to_python_scalar(value: Any) -> Any:
    """Convert a metric tensor to a float by taking its mean, since it may hold one value per simulated worker.

    Meta tensors, as in a dry run, become None. Values that are not tensors are returned unchanged.
    """
    if not isinstance(value, Tensor):
        return value
    if value.is_meta:
        return None
    return float(value.detach().double().mean() if value.ndim else value.item())
