"""How many workers, or which part of one worker's batch, a stacked engine puts into one pass.

The sizes follow from the activation memory of one worker's forward pass, which is measured once. They change the
rounding of gradients, but neither bytes nor simulated time.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from simdist._src.engines.cohort.chunked_collective_inputs import scale_budget
from simdist._src.engines.forward_backward import make_autograd_leaves
from simdist._src.worker.program.objective import MicroBatch, Objective, Params
from simdist._src.worker.program.saved_tensors import hook_saved_tensors

#: A CPU's activation budget in bytes for one concatenated backward pass. Matmuls reach full speed well below it.
CONCAT_BYTES = 128 * 2**20
#: A CPU's memory budget in bytes for one vmap chunk. For a 1M-parameter decoder with 128 tokens per worker, vmap over 8
#: workers took 0.91 times as long as separate passes. With 1,024 tokens it was at least 1/7 slower at every chunk size.
VMAP_BYTES = 128 * 2**20
#: The range of a GPU's budget in bytes. The upper end leaves a large GPU room for other runs.
MIN_GPU_BYTES = 64 * 2**20
MAX_GPU_BYTES = 32 * 2**30


class ChunkSizer:
    """The policy for how many workers' gradients are computed at a time.

    Args:
        chunk: A fixed number of workers, or None to derive it from a memory budget.
    """

    def __init__(self, chunk: int | None = None) -> None:
        self.chunk = chunk
        self._kept: dict[tuple[Any, ...], int] = {}
        self._gpu_budget: int | None = None

    def activation_bytes(self, objective: Objective, params: Params, micro: MicroBatch) -> int:
        """Return the bytes that a forward pass saves for backward, excluding parameters.

        The result is cached by batch shapes and dtypes, which are the same for all workers.
        """
        signature = tuple((x.shape, x.dtype) for x in tree_leaves(micro.data) if isinstance(x, Tensor))
        if signature not in self._kept:
            examples = 1
            if may_split(objective, params):  # the whole batch may not fit
                examples = count_examples(micro)
                micro = micro._replace(data=tree_map(lambda x: x[:1], micro.data))
            self._kept[signature] = examples * _measure_saved_bytes(objective, params, micro)
        return self._kept[signature]

    def concat_chunk_size(self, kept: int, params: Params) -> float:
        """Return how many workers' batches fit into one pass, given one worker's activation bytes (``kept``).

        The result is below 1 if a single batch exceeds the budget.
        """
        return self.chunk or self._find_budget(CONCAT_BYTES, params) / max(1, kept)

    def vmap_chunk_size(self, kept: int, params: Params, members: int = 1) -> int:
        """Return how many separate gradients to compute in one pass (1: no ``vmap``).

        Each is the sum over ``members`` workers, whose activations take ``kept`` bytes each.
        """
        if self.chunk:
            return max(1, self.chunk // members)
        size = sum(x.numel() * x.element_size() for x in params.values())
        # Three copies: the gradients, their packed buffer and the encoder's output.
        return max(1, self._find_budget(VMAP_BYTES, params) // (members * kept + 3 * size))

    def shrink(self) -> bool:
        """Halve a GPU's budget, after a pass has run out of memory. Return False if it cannot be lowered."""
        if self._gpu_budget is None or self._gpu_budget < 2 * MIN_GPU_BYTES:
            return False
        self._gpu_budget //= 2
        return True

    def _find_budget(self, cpu_bytes: int, params: Params) -> int:
        like = next(iter(params.values()))
        # Reproducible bits need passes that do not depend on the card or on its other users.
        if torch.are_deterministic_algorithms_enabled():
            return scale_budget(cpu_bytes, like)
        if self._gpu_budget is None and (free := measure_free_memory(like.device)) is not None:
            # The other half is for the gradients and for the temporaries of backward.
            self._gpu_budget = min(free // 2, MAX_GPU_BYTES)
        return self._gpu_budget or scale_budget(cpu_bytes, like)


def measure_free_memory(device: torch.device) -> int | None:
    """Return the bytes that this process can still allocate on a GPU, or None for another device."""
    if device.type != "cuda":
        return None
    cached = torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device)
    return torch.cuda.mem_get_info(device)[0] + cached


def may_split(objective: Objective, params: Params) -> bool:
    """Return whether a pass may take only some examples of a batch. A CPU's budget is no limit of its memory."""
    return objective.splits and not next(iter(params.values())).is_cpu


def count_examples(micro: MicroBatch) -> int:
    """Return the length of a batch of tensors."""
    return len(tree_leaves(micro.data)[0])


def _measure_saved_bytes(objective: Objective, params: Params, micro: MicroBatch) -> int:
    leaves = make_autograd_leaves(objective, params)
    param_storages = {x.untyped_storage().data_ptr() for x in leaves.values()}
    saved: dict[int, int] = {}
    # A batch may be a view of the whole dataset, which is in memory anyway.
    batch = [(x, x.untyped_storage()) for x in tree_leaves(micro.data) if _is_dense(x)]
    slices = {storage.data_ptr(): x.nbytes for x, storage in batch if storage.nbytes() > 4 * x.nbytes}

    def note(x: Tensor) -> Tensor:
        storage = x.untyped_storage()
        if storage.data_ptr() not in param_storages:
            saved[storage.data_ptr()] = slices.get(storage.data_ptr(), storage.nbytes())
        # Keeping the storage prevents the reuse of its address. An output itself would keep its own graph alive.
        return x.detach()

    with objective.around(micro.draw), hook_saved_tensors(note):
        objective.run(leaves, {}, micro)
    return sum(saved.values())


def _is_dense(x: object) -> bool:
    return isinstance(x, Tensor) and x.layout == torch.strided
