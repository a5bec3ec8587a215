"""How a cohort's gradients are computed: by joined batches where the objective allows it, else worker by worker.

* Where the loss of joined batches is the mean of their losses (:attr:`Objective.joins`) and only a sum is wanted, the
  sum of the gradients of workers that hold the same parameters is the gradient of their summed loss: one ordinary
  backward pass over the joined batches of a chunk of workers.
* Gradients of their own come from one backward pass each, as on the engine ``inline``, and, where the objective can be
  vectorised and a pass is so small that starting it would take most of the time, from ``torch.func.vmap`` over a chunk
  of workers.

Chunks are chosen by what a worker's forward pass keeps for its backward pass, which is measured once.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map

from simdist.engines.forward_backward import add, backward, complete, divided, leaves_of, passed, summed, told, wide
from simdist.errors import RunError
from simdist.program import MeshShape
from simdist.program.objective import MicroBatch, Objective, Params

#: Bytes that one joined backward pass may keep. More makes nothing faster: matrices are large enough long before.
JOINED_BYTES = 128 * 2**20
#: Bytes of one chunk of workers' own gradients. For a decoder of a million parameters and 128 tokens a worker, vmap
#: over 8 took 0.91 of the time of a pass for each; for 1,024 tokens vmap over any number took a seventh more, or worse.
VMAP_BYTES = 128 * 2**20


class Sizes:
    """How many workers' gradients are computed at a time.

    Args:
        chunk: the number that the user asked for; None: chosen by bytes.
    """

    def __init__(self, chunk: int | None = None) -> None:
        self.chunk = chunk
        self._kept: dict[tuple[Any, ...], int] = {}

    def kept(self, objective: Objective, params: Params, micro: MicroBatch) -> int:
        """Return the bytes that a forward pass keeps for its backward pass, without the parameters.

        Measured for the first batch of its form: all workers of a cohort have batches of one form.
        """
        form = tuple((x.shape, x.dtype) for x in tree_leaves(micro.data) if isinstance(x, Tensor))
        if form not in self._kept:
            leaves = leaves_of(objective, params)
            own = {x.untyped_storage().data_ptr() for x in leaves.values()}
            found: dict[int, int] = {}

            def note(x: Tensor) -> Tensor:
                storage = x.untyped_storage()
                if storage.data_ptr() not in own:
                    found[storage.data_ptr()] = storage.nbytes()
                return x

            # the loss lives until all is counted, so that no address is used twice
            with objective.around(micro.draw), torch.autograd.graph.saved_tensors_hooks(note, lambda x: x):
                value = objective.run(leaves, {}, micro)
            self._kept[form] = sum(found.values())
            del value
        return self._kept[form]

    def joined(self, kept: int) -> int:
        """Return how many workers' batches are joined in one pass."""
        return self.chunk or max(1, JOINED_BYTES // max(1, kept))

    def apart(self, kept: int, params: Params) -> int:
        """Return how many workers' own gradients are computed by one ``vmap``: one is a pass without it."""
        size = sum(x.numel() * x.element_size() for x in params.values())
        # gradients, the same packed for the wire, and what an encoder makes of them
        return self.chunk or max(1, VMAP_BYTES // (kept + 3 * size))


class Chunk(NamedTuple):
    """Some workers' gradients, each ``[count, ...]``, and their losses ``[count, ...]``, or the sums of them all."""

    gradients: Params
    losses: Tensor


class WorkerGradients:
    """Computes the gradients of some workers of a cohort.

    Args:
        params: ``[R or 1, F or 1, ...]``.
        buffers: of every worker, likewise.

    Attributes:
        after: workers' buffers after their passes, as far as these have been run.
    """

    def __init__(self, mesh: MeshShape, objective: Objective, params: Params, buffers: Params, sizes: Sizes) -> None:
        self.objective = objective
        self.after: dict[int, Params] = {}
        self._mesh = mesh
        self._params = params
        self._buffers = buffers
        self._sizes = sizes

    @property
    def dtype(self) -> torch.dtype:
        """Number format of the gradients."""
        return self.objective.accumulates or next(iter(self._params.values())).dtype

    def agree(self, axis: str) -> bool:
        """Whether all members of a group along ``axis`` hold the same parameters."""
        return all(
            (axis == "replicas" or x.shape[1] == 1) and (axis == "shards" or x.shape[0] == 1)
            for x in self._params.values()
        )

    def joined(self, workers: Sequence[int]) -> Chunk:
        """Return the sums over workers that hold the same parameters; only where the objective joins."""
        assert self.objective.joins
        assert not self._buffers, "batches that change buffers are never joined"
        params = self._at_worker(self._params, workers[0])
        total: Params = {}
        losses = []
        for first in range(0, len(workers), step := self._sizes.joined(self._kept(workers[0]))):
            members = workers[first : first + step]
            for number, micro in enumerate(self._joined_batches(members)):
                if self.objective.audited:
                    self._audit(params, members, number, micro)
                # each worker's loss is a mean over its examples, and all have as many
                found = passed(self.objective, params, {}, micro, len(members))
                losses.append(wide(found.loss))
                for name, grad in found.gradients.items():
                    add(total, name, grad, self.objective)
        return Chunk(complete(total, self.objective, params), told(summed(losses), total, self.objective))

    def apart(self, workers: Sequence[int]) -> Iterator[Chunk]:
        """Yield the workers' own, a chunk at a time, in order."""
        step = 1
        if self.objective.vectorises:
            kept = self._kept(workers[0])
            step = self._sizes.apart(kept, self._at_worker(self._params, workers[0]))
        for first in range(0, len(workers), step):
            members = workers[first : first + step]
            yield self._single(members[0]) if len(members) == 1 else self._by_vmap(members)

    def _single(self, worker: int) -> Chunk:
        params, buffers = (self._at_worker(values, worker) for values in (self._params, self._buffers))
        found = backward(self.objective, params, buffers, worker)
        self.after[worker] = found.buffers
        gradients = {name: x.unsqueeze(0) for name, x in found.gradients.items()}
        return Chunk(gradients, found.loss.unsqueeze(0))

    def _by_vmap(self, workers: Sequence[int]) -> Chunk:
        own = {name: x.shape[0] * x.shape[1] > 1 for name, x in self._params.items()}
        params = {
            name: torch.stack([self._at(x, worker) for worker in workers]) if own[name] else x[0, 0]
            for name, x in self._params.items()
        }
        wanted = {name: x for name, x in params.items() if self.objective.differentiates(name)}
        fixed = {name: x for name, x in params.items() if name not in wanted}
        dims = [{name: 0 if own[name] else None for name in part} for part in (wanted, fixed)]

        def loss(wanted: Params, fixed: Params, data: tuple[Tensor, ...]) -> Tensor:
            # nothing is drawn where passes are vectorised, so that any worker's key will do
            value, _ = self.objective.run({**wanted, **fixed}, {}, MicroBatch(data, batches[0][0].draw))
            return divided(value, self.objective)

        batches = [self.objective.batches(worker) for worker in workers]
        one = torch.func.vmap(torch.func.grad_and_value(loss), in_dims=(*dims, 0))
        total: Params = {}
        losses = []
        for micros in zip(*batches, strict=True):
            data = tuple(torch.stack(parts) for parts in zip(*(micro.data for micro in micros), strict=True))
            gradients, values = one(wanted, fixed, data)
            losses.append(wide(values))
            for name, grad in gradients.items():
                add(total, name, grad, self.objective)
        return Chunk(total, summed(losses))

    def _loss(self, params: Params, micro: MicroBatch) -> Tensor:
        with self.objective.around(micro.draw):
            return self.objective.run(params, {}, micro)[0]

    def _audit(self, params: Params, workers: Sequence[int], number: int, joined: MicroBatch) -> None:
        """Hold the loss of workers' joined micro-batches of one number against their own losses.

        Raises:
            RunError: when they do not have that mean, although somebody said so.
        """
        with torch.no_grad():
            own = [self._loss(params, self.objective.batches(worker)[number]).double() for worker in workers]
            together = self._loss(params, joined)
        mean, got = torch.stack(own).mean(), together.double()
        # rounding of sums of some thousand terms, far below what a mask or another weighting makes
        tolerance = {torch.float64: 1e-10, torch.float32: 3e-5}.get(together.dtype, 3e-2)
        if torch.isfinite(mean) and not torch.isclose(got, mean, rtol=tolerance, atol=tolerance):
            raise RunError(
                f"workload.joins says that the loss of joined batches is the mean of their losses, but {len(workers)} "
                f"workers' losses have the mean {mean.item():.9g} and their joined batches the loss {got.item():.9g}; "
                "write workload.joins: false, which differentiates every worker's loss by itself"
            )

    def _joined_batches(self, workers: Sequence[int]) -> Iterator[MicroBatch]:
        """Yield each micro-batch of all workers as one."""
        for micros in zip(*(self.objective.batches(worker) for worker in workers), strict=True):
            data = tree_map(lambda *parts: torch.cat(parts), *(micro.data for micro in micros))
            yield MicroBatch(data, micros[0].draw)

    def _kept(self, worker: int) -> int:
        if self._sizes.chunk is not None:
            return 0
        return self._sizes.kept(
            self.objective, self._at_worker(self._params, worker), self.objective.batches(worker)[0]
        )

    def _at_worker(self, values: Params, worker: int) -> Params:
        return {name: self._at(x, worker) for name, x in values.items()}

    def _at(self, x: Tensor, worker: int) -> Tensor:
        r, f = divmod(worker, self._mesh.shards)
        return x[r if x.shape[0] > 1 else 0, f if x.shape[1] > 1 else 0]
