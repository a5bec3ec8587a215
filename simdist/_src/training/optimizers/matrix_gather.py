"""Collectives that assemble full matrices from a batch of row-sharded ones and redistribute the results.

An optimizer calls :func:`assemble_matrices`, runs its kernel on the matrices that it receives, and calls
:func:`scatter_results`. For a stack of c matrices of shape m x n, F shards, R replicas and rows = ceil(m / F), the
forms are:

- ``owner``: each rank of the shard group processes up to ceil(c / F) full matrices. One all-to-all sends the rows to
  their owners and another returns the results: ``2 (F-1)/F * c rows n`` elements per worker on average, or
  ``2 (F-1)/F^2 * m n`` per matrix. If F does not divide c, the busiest owner determines the time.
  Without sharding (DDP), every replica already has all rows, so the replicas split the matrices and all-gather only the
  results: ``(R-1)/R * m n`` per matrix.
- ``gather``: every worker all-gathers the rows over its shard group, ``(F-1)/F * m n`` per matrix, and computes
  redundantly. Nothing is sent back. Without sharding there is no communication at all.
- ``replicated``: another name for ``gather`` without sharding. Every DDP worker computes redundantly.
- ``auto``: ``owner`` with sharding, and otherwise ``gather``. Either way, it sends nothing between replicas.

Under HSDP the collectives run within each shard group, and the replicas repeat the work.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, cast

from torch import Tensor

from simdist._src.base.errors import InputError
from simdist._src.training.optimizers.base import MeshShape, Rule, Stack
from simdist._src.training.optimizers.real_matrices import StackAxis
from simdist._src.worker.linalg.zero_padding import pad_batch
from simdist._src.worker.program import Axis, Worker
from simdist._src.worker.program.transfer_labels import Wire

Form = Literal["auto", "owner", "gather", "replicated"]


class FullMatrixMixin:
    """Mixin for an optimizer that processes full matrices, which its setting ``form`` distributes over the workers."""

    if TYPE_CHECKING:  # each optimizer declares the field
        form: Form

    def _needs_owners(self, mesh: MeshShape) -> bool:
        return mesh.shards > 1

    def _select_for_mesh(self, mesh: MeshShape) -> Rule:
        rule = cast("Rule", self)
        if self.form != "auto":
            return rule
        return rule.model_copy(update={"form": "owner" if self._needs_owners(mesh) else "gather"})

    def multiple(self, mesh: MeshShape) -> int:
        """Return the multiple to pad the number of matrices to, so that every worker processes equally many."""
        return mesh.owners if self.form == "owner" else 1

    def check(self, shape: tuple[int, ...], name: str, mesh: MeshShape) -> None:
        """Raise InputError if ``form`` is ``replicated`` but the mesh is sharded."""
        if self.form == "replicated" and mesh.shards > 1:
            raise InputError(
                f"got optimizer.form replicated on {mesh.shards} shards; expected an unsharded mesh (DDP), where each "
                "worker holds full matrices. Set optimizer.form: gather to all-gather them, or owner to assign each "
                "matrix to one worker"
            )


def get_owner_axis(worker: Worker) -> Axis:
    """Return the mesh axis over which whole matrices are divided for processing: shards, or replicas under DDP."""
    shards = worker.mesh.shards
    return shards if shards.size > 1 else worker.mesh.replicas


def select_owned(form: Form, value: Tensor, worker: Worker) -> Tensor:
    """Select the matrices that this worker processes from ``value``, a replicated ``[..., matrices, rows, cols]``.

    The result lines up with the matrices that :func:`assemble_matrices` returns.
    """
    return connect_owners(None, value.shape[-3], worker).select_owned(value) if form == "owner" else value


async def assemble_matrices(
    form: Form,
    x: Tensor,
    worker: Worker,
    *,
    rows: int | None = None,
    part: str = "momentum",
    stack: Stack | None = None,
) -> Tensor:
    """Assemble the full matrices that this worker processes from row shards ``[..., matrices, rows, cols]``.

    Args:
        form: ``owner`` gives each worker its share of the matrices; ``gather`` and ``replicated`` give it all.
        x: this worker's rows of every matrix.
        worker: worker that issues the collectives.
        rows: unsharded row count, to strip the trailing padding rows so that kernels see the same matrix on every mesh.
            None keeps all rows, in shard order.
        part: label of this payload in the ledger of bytes sent.
        stack: the stack of the matrices. Without it, the workers must divide them evenly.
    """
    shards = worker.mesh.shards
    if form == "owner" and shards.size > 1:
        x = await connect_owners(stack, x.shape[-3], worker).send_to_owners(x, part)
    elif form == "owner":
        x = select_owned(form, x, worker)
    else:
        x = await shards.all_gather(x, dim=-2, part=part)
    return x if rows is None else x[..., :rows, :]


async def scatter_results(
    form: Form,
    whole: Tensor,
    worker: Worker,
    *,
    rows: int,
    part: str = "update",
    wire: Wire | None = None,
    stack: Stack | None = None,
) -> Tensor:
    """Invert :func:`assemble_matrices`: turn full result matrices into this worker's rows of every matrix.

    Args:
        form: the distribution strategy that was passed to :func:`assemble_matrices`.
        whole: results for the matrices that :func:`assemble_matrices` returned.
        worker: worker that issues the collectives.
        rows: rows per shard (:attr:`Stack.rows`). Padding rows are returned as zeros.
        part: label of this payload in the ledger of bytes sent.
        wire: payload kind, which selects the codec; None uses the worker's label (``factors`` for optimizers).
        stack: the stack of the matrices. Without it, the workers must divide them evenly.
    """
    shards = worker.mesh.shards
    if form != "owner":
        local: Tensor = shards.share(pad_batch(whole, -2, shards.size * rows), dim=-2)
        return local
    owners = connect_owners(stack, stack.count if stack else whole.shape[-3] * get_owner_axis(worker).size, worker)
    if shards.size > 1:
        return await owners.return_from_owners(whole, part, wire, rows)
    return await owners.gather_from_owners(pad_batch(whole, -2, rows), part, wire)


def connect_owners(stack: Stack | None, count: int, worker: Worker) -> StackAxis:
    """Return the collectives of the workers that divide ``count`` matrices. Without ``stack``, none is padding."""
    return StackAxis(get_owner_axis(worker), len(stack.names) if stack else count, count, worker)
