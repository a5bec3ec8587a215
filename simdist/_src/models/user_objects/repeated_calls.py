"""A warning for a model function that gives other weights when a process calls it again."""

from __future__ import annotations

from collections.abc import Hashable

import torch
from torch import nn

from simdist._src.base.machine.terminal import print_notice
from simdist._src.models.callables import resolve_callable
from simdist._src.models.rng import generator_checksum

#: The state of torch's generator after the first call, by function, seed and parameter shapes.
_first_states: dict[Hashable, int] = {}


def warn_if_draws_changed(path: str, module: nn.Module) -> None:
    """Warn if the call that has just built ``module`` drew other random numbers than an earlier one with its seed.

    A cached backbone draws its numbers only once, so a new head on it gets others in the second call.
    """
    seed = torch.initial_seed()
    state = generator_checksum(torch.default_generator)
    shapes = tuple((name, x.shape, x.device) for name, x in module.named_parameters())
    first = _first_states.setdefault((path, id(resolve_callable(path, "model")), seed, hash(shapes)), state)
    if state not in (first, generator_checksum(torch.Generator().manual_seed(seed))):
        print_notice(
            f"warning: workload.model: {path!r} drew other random numbers than in its first call, so a new process "
            "may not reproduce this run; if it caches a part, load that part under torch.random.fork_rng()"
        )
