"""The closed-form size of the benchmark decoder's training state under error feedback."""

from __future__ import annotations

import math
from collections import Counter

from analysis.benchmarks.case import Size
from analysis.benchmarks.decoder_sides import low_rank
from simdist.workloads import ByteGPT

FLOAT = 4


def shapes(size: Size) -> tuple[list[tuple[int, ...]], list[tuple[int, ...]]]:
    """Return the shapes of the decoder's hidden matrices, and of everything else."""
    model = ByteGPT(width=size.width, depth=size.depth, heads=2, context=size.context)
    specs = [spec for index in range(size.depth) for spec in model.block_specs(index)] + list(model.root_specs())
    hidden = [spec.shape for spec in specs if spec.role == "matrix"]
    return hidden, [spec.shape for spec in specs if spec.role != "matrix"]


def orth_dion_state(size: Size, replicas: int, shards: int) -> int:
    """Return the bytes of Orth-Dion state across all workers, counting replicated tensors once.

    Parameters, AdamW's two moments for non-hidden parameters, and each hidden matrix's basis (m x r) count once. The
    error-feedback buffer (m x n) counts once per replica. Stacks are padded to a multiple of the shard count.
    """
    hidden, others = shapes(size)
    padded = {shape: -(-count // shards) * shards for shape, count in Counter(hidden).items()}
    matrices = sum(count * math.prod(shape) for shape, count in padded.items())
    bases = sum(count * shape[0] * low_rank(size) for shape, count in padded.items())
    rest = sum(map(math.prod, others))
    return FLOAT * (matrices + 3 * rest + bases + replicas * matrices)


def top_k_state(size: Size, replicas: int) -> int:
    """Return the bytes of one copy of the parameters and AdamW moments, plus every worker's residual."""
    numbers = sum(math.prod(shape) for part in shapes(size) for shape in part)
    return FLOAT * numbers * (3 + replicas)
