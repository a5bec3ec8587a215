"""An optimizer step as coroutines that average the gradients over replicas and then update the parameters."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Coroutine, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

import torch
from torch import Tensor

from simdist._src.extras.real_jobs.collectives import AxisGroups, ProgramRun, run_program
from simdist._src.extras.real_jobs.encoding import Encoding, Target
from simdist._src.extras.real_jobs.gradient_norms import Clipping
from simdist._src.extras.real_jobs.stack_update import StackUpdate
from simdist._src.worker.program import Axis, together
from simdist._src.worker.program.concurrency import together_in_exchanges

T = TypeVar("T")
Gradients = Mapping[Tensor, Tensor]


class StepProgram(NamedTuple):
    """One optimizer step for a set of parameters: it averages their gradients over ``replicas``, then updates them.

    ``updates[i]`` updates ``targets[i]``, a batch of same-shaped parameters. ``encoding``, if given, compresses what
    the step sends. ``factor_dtype``, if given, is the dtype in which low-rank factors (as in Dion) are sent.
    """

    targets: Sequence[Target]
    updates: Sequence[StackUpdate]
    replicas: Axis
    encoding: Encoding | None
    factor_dtype: torch.dtype | None

    def run_sequentially(self, grads: Gradients, groups: AxisGroups, clipping: Clipping | None) -> None:
        """Run the step without overlap: average and optionally clip ``grads``, and then compute the updates."""
        stacks = [target.stack for target in self.targets]
        if clipping is not None and clipping.is_per_replica:
            run_program(self._encode(clipping.apply(stacks, grads)), groups)
        means = self.average_gradients(grads, groups)
        if clipping is not None and not clipping.is_per_replica:
            run_program(self._encode(clipping.apply(stacks, means)), groups)
        program = together(*(update.compute(means) for update in self.updates))
        run_program(self._encode(program), groups, self.factor_dtype)

    def average_gradients(self, grads: Gradients, groups: AxisGroups) -> Gradients:
        """Return ``grads`` averaged over replicas, except for gradients that an algorithm like Dion reduces itself."""
        # `simdist launch` recognizes gradient traffic by this call site.
        return run_program(self._encode(self._average(grads)), groups)

    def commit(self) -> None:
        """Write the results of a step that began during the backward pass to the parameters and the optimizer state."""
        for update in self.updates:
            update.commit()

    def start_exchanges(self, grads: Gradients, groups: AxisGroups) -> ProgramRun[Any]:
        """Prepare this step so that it sends gradients and low-rank factors concurrently, and return a handle to it.

        Nothing is sent until the handle's ``advance()`` or ``finish()``. ``groups`` maps mesh axes to process groups.
        """

        async def average_and_update() -> None:
            means = await self._average(grads)
            await together_in_exchanges(
                *(update.compute(means) for update in self.updates if not update.stack.syncs_replicas)
            )

        own = [update.compute(grads) for update in self.updates if update.stack.syncs_replicas]
        program = together_in_exchanges(average_and_update(), *own)
        return ProgramRun(self._encode(program), groups, self.factor_dtype)

    def _encode(self, program: Coroutine[Any, Any, T]) -> Coroutine[Any, Any, T]:
        return program if self.encoding is None else self.encoding.apply_codecs(program)

    async def _average(self, grads: Gradients) -> Gradients:
        programs = []
        compressed: set[Tensor] = set()
        if self.encoding is not None:
            for batch in self.encoding.list_batches(self.targets, grads):
                programs.append(self.encoding.compress(batch, grads))
                compressed.update(param for param, _, _ in batch)
        alike: dict[tuple[torch.dtype, torch.device], dict[Tensor, Tensor]] = defaultdict(dict)
        for stack, _, _ in self.targets:
            for param in stack.params.values():
                if self.replicas.size > 1 and not stack.syncs_replicas and param in grads and param not in compressed:
                    alike[param.dtype, param.device][param] = grads[param]
        results = await together_in_exchanges(*programs, *map(self._average_flat, alike.values()))
        return {**grads, **{param: mean for means in results for param, mean in means.items()}}

    async def _average_flat(self, grads: Gradients) -> dict[Tensor, Tensor]:
        mean = await self.replicas.mean(torch.cat([x.flatten() for x in grads.values()]), wire="grads")
        parts = mean.split([x.numel() for x in grads.values()])
        return {param: part.view(x.shape) for (param, x), part in zip(grads.items(), parts, strict=True)}
