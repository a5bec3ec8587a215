"""``torch.optim.Optimizer`` classes that run the update rules of :mod:`simdist.optimizers` on real process groups."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from simdist._src.extras.real_jobs.group_settings import make_rule
from simdist._src.extras.real_jobs.optimizer_base import Params, RuleOptimizerBase
from simdist._src.extras.real_jobs.process_groups import Replicas
from simdist._src.training.aggregation import Aggregation
from simdist._src.training.optimizers import orth_dion
from simdist._src.worker.codecs import Codec


class RuleOptimizer(RuleOptimizerBase):
    """Wraps an optimizer algorithm (``rule``) of :mod:`simdist.optimizers`, or your own, as a torch optimizer.

    ``RuleOptimizer(model, simdist.optimizers.Muon(lr=0.02))``

    It works under DDP and FSDP2. ``rule`` holds the hyperparameters. For the other arguments, see :class:`OrthDion`.
    """


class OrthDion(RuleOptimizerBase):
    """Orth-Dion (arXiv 2605.16341) for one process, DDP or FSDP2, with AdamW for embeddings, head and vectors.

    It runs the same code as the optimizer ``orth_dion`` of a simulated run (a scenario). Create it after
    ``fully_shard``, and before or after DDP. With ``replicas``, ``grad`` holds each replica's own gradient, so clipping
    acts on that gradient and not on the mean. All replicas must take or skip a step together: use ``GradScaler``, or
    decide by :meth:`compute_grad_norm`.

    Edits of ``param_groups`` and ``state`` apply from the next step, and every process must make them. Changing
    ``rank``, the width of the low-rank factors, keeps the error-feedback buffer and restarts the low-rank basis. Each
    group is updated by one algorithm, such as Orth-Dion or AdamW. A group's ``momentum``, which cyclic schedulers set,
    becomes that algorithm's momentum or first beta. Orth-Dion has neither, so its matrices are not affected. A step may
    overwrite the tensors in ``state``, but not those of an earlier ``state_dict()``.

    Examples:
        >>> from torch import nn
        >>> model = nn.Sequential(nn.Embedding(16, 8), nn.Linear(8, 8), nn.Linear(8, 16))
        >>> optimizer = OrthDion(model, lr=0.02, rank=2)
        >>> [(group["role"], group["lr"]) for group in optimizer.param_groups]
        [('matrix', 0.02), ('embedding', 0.02), ('vector', 0.02), ('head', 0.02)]

    Args:
        params: A module, or parameters, named parameters or groups. The roles of a module's parameters (matrix,
            embedding, ...) select their optimizer. The roles are guessed from the layers. The first forward pass
            checks the guesses against the autograd graph. A group may set ``role``, ``lr``, ``weight_decay`` and the
            other settings of its optimizer. Without a module or role, any parameter with ``ndim >= 2`` is a matrix.
        replicas: The replicas that the optimizer synchronizes, by exchanging the matrices' low-rank factors and
            averaging the other gradients. This disables the all-reduce of DDP or HSDP over those replicas. Pass a
            process group, a one-dimensional mesh or the model. The model stands for the ranks of its DDP wrapper, the
            replicate dimension of its HSDP mesh, or all ranks if it has no wrapper yet. The replicas must start with
            equal parameters. If None, the gradients must already be averaged, as by DDP or FSDP2.
        roles: Maps name patterns to ``matrix``, ``stacked`` (a batch of matrices, such as experts), ``embedding``,
            ``head`` or ``vector``, like the setting ``workload.roles``. It overrides the groups and the inferred roles.
            ``transposed`` and ``stacked_transposed`` are inputs x outputs. A module's layers and its first uncompiled
            forward pass show which weights are; without those, matrices count as outputs x inputs.
        seed: Seeds each matrix's initial low-rank basis, together with the matrix's name. Must be equal on all ranks.
        factor_dtype: The dtype in which low-rank factors are sent and summed. None uses that of the parameters.
        find_unused_parameters: Whether a gradient may be None on some replicas, if ``replicas`` is not a DDP module.
            This costs an all-reduce of four bytes per parameter tensor.
        wire: The formats in which the optimizer sends ``grads``, low-rank ``factors`` and ``statistics`` (such as
            norms), as in ``{"grads": "bf16"}``. They do not apply to FSDP's own collectives.
        compression: A gradient compressor or ``{"groups": {...}}``, like a scenario's ``compression.replicas``. It runs
            in ``step()``, after any clipping, and keeps its state in the optimizer's ``state``.
        buckets: Number of buckets of parameters, at most one for each block. A bucket sends its gradients and low-rank
            factors concurrently and, if there are several buckets, during the backward pass. That overlap needs a
            second copy of the error-feedback buffer, and up to four process groups. If None, ``step()`` sends the
            gradients and then the factors. To simulate buckets in a scenario, set ``overlap.policy: dataflow``.
        one_hop: Whether exactly two replicas average by swapping whole tensors in one round, not by an all-reduce.
        settings: The settings of :class:`simdist.optimizers.OrthDion`: ``lr``, either ``rank`` or ``rank_fraction``,
            and optionally ``factor_codec``, ``weight_decay``, ``auxiliary`` (the AdamW settings) and others. ``form``
            (``"paper"`` or ``"momentum"``) selects the defaults for error feedback and update scaling.

    Raises:
        InputError: If a setting, role or sharding is invalid, or parameters are flattened, as by FSDP1 or DeepSpeed.
            In the first step, if the weights of ``replicas`` differ. In the first forward pass, if it contradicts a
            guessed role that affects training; the message has the ``roles`` to pass.

    Warns:
        UserWarning: Once each, if no role was given and no hidden matrix was found, if ``replicas`` have equal
            gradients, if rounding undoes the updates of 16-bit weights, or if a setting such as ``amsgrad`` has no
            effect. Periodically, if the weights of ``replicas`` drift apart.
    """

    def __init__(
        self,
        params: Params,
        *,
        replicas: Replicas = None,
        roles: Mapping[str, str] | None = None,
        seed: int = 0,
        factor_dtype: torch.dtype | None = None,
        find_unused_parameters: bool = False,
        wire: Mapping[str, str | Codec] | None = None,
        compression: Aggregation | Mapping[str, Any] | str | None = None,
        buckets: int | None = None,
        one_hop: bool = False,
        **settings: Any,
    ) -> None:
        super().__init__(
            params,
            make_rule(orth_dion.OrthDion, settings),
            replicas=replicas,
            roles=roles,
            seed=seed,
            factor_dtype=factor_dtype,
            find_unused_parameters=find_unused_parameters,
            wire=wire,
            compression=compression,
            buckets=buckets,
            one_hop=one_hop,
        )
