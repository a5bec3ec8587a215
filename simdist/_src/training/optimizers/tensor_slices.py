"""The stacks in which plans present tensor-parallel slices to a matrix optimizer.

With T slices, F shards and m x n matrices, an optimizer declares one of these forms:

- ``owners``: an all-to-all gives each of the T workers the shards of 1 / T of the matrices, which it updates as under
  FSDP, and another returns the results. This adds ``2 (T-1)/T m n / (F T)`` elements per worker and matrix.
- ``factors``: matrices stay in place, and FSDP shards the dimension that is not sliced. The optimizer sees that
  dimension as the rows, and communicates on the axis ``tensor`` itself.
"""

from __future__ import annotations

from math import prod
from typing import Literal, NamedTuple, TypeAlias

from torch import Tensor

from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.program import Axis, Worker

TensorForm: TypeAlias = Literal["owners", "factors"]


class TensorSlices(NamedTuple):
    """The slices from which a stack is assembled.

    Attributes:
        shard_shape: shape of one worker's shard of each parameter's slice.
        parameters: number of parameters.
    """

    form: TensorForm
    shard_shape: tuple[int, ...]
    parameters: int

    async def exchange(self, axis: Axis, like: Tensor, worker: Worker, back: bool = False) -> None:
        """Send one value of the dtype of ``like`` per element of the slices to their owners, or ``back``."""
        each = -(-self.parameters // axis.size)
        owners = StackAxis(axis, self.parameters, each * axis.size, worker)
        if back:
            await owners.return_from_owners(like.new_empty(each, axis.size, prod(self.shard_shape)), "update")
        else:
            await owners.send_to_owners(like.new_empty(each * axis.size, 1, prod(self.shard_shape)), "momentum")
