"""Trial passes of a module whose initial parameters are offloaded (see :mod:`.offloading`)."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from simdist._src.base.errors import RunError
from simdist._src.models.module_adapter.layout import unit_of
from simdist._src.models.module_adapter.module_pager import ModulePager
from simdist._src.models.module_adapter.param_swap import ModuleStateLoader
from simdist._src.models.paging import watch_gradient
from simdist._src.models.rng import checksum
from simdist._src.worker.program.mapped_tensors import keep_releasing_pages
from simdist._src.worker.program.objective import Params


class OffloadedTrials:
    """Gives passes the initial ``values`` of a module, without keeping those or any gradients in memory.

    Args:
        units: The names of the submodules that are FSDP units.
    """

    def __init__(self, module: nn.Module, loader: ModuleStateLoader, values: Params, units: list[str]) -> None:
        self._module = module
        self._loader = loader
        self._values = values
        self._owners = {name: unit_of(name, units) for name in values}
        self._dtype = next(module.parameters()).dtype
        self._device = next(module.parameters()).device

    @contextmanager
    def page(self, collect: Callable[[str, Tensor], None] = lambda name, grad: None) -> Iterator[None]:
        """Load one unit at a time, as a streamed run does. ``collect`` receives each parameter's name and gradient."""

        def fetch(name: str) -> Tensor:
            pager.retain({other for other, unit in self._owners.items() if unit == self._owners[name]})
            return self._values[name].to(self._device)

        pager = ModulePager(self._loader, self._values, fetch, collect)
        with pager.attach(self._module, self._dtype):
            yield

    @contextmanager
    def lend(self, collect: Callable[[str, Tensor], None] = lambda name, grad: None) -> Iterator[None]:
        """Let ordinary passes load the whole model, which on the CPU stays in its files. See :meth:`page`."""
        layout = self._loader.layout

        def take_gradient(name: str, param: Tensor) -> None:
            assert param.grad is not None
            for part, grad in layout.split(name, param.grad).items():
                collect(part, grad)
            param.grad = None

        with keep_releasing_pages(), ExitStack() as context:
            context.callback(self._loader.unload, self._dtype)
            for name, param in layout.module_params.items():
                context.enter_context(watch_gradient(param, partial(take_gradient, name)))
            yield

    def verify(self, read_batch: Callable[[], object], run: Callable[[object], Params]) -> None:
        """Raise RunError unless paged and ordinary passes give the same losses and gradients.

        A GPU may be nondeterministic and too small for the model, so there the paged passes only have to be finite.

        Args:
            run: Runs forward and backward on a batch, and a validation pass. Returns their losses by description.
        """
        is_exact = self._device.type == "cpu"

        def record(summary: dict[str, int], name: str, x: Tensor) -> None:
            summary[name] = checksum(x) if is_exact else bool(torch.isfinite(x).all())

        def record_losses(summary: dict[str, int], batch: object) -> None:
            for name, loss in run(batch).items():
                record(summary, name, loss)

        paged: dict[str, int] = {}
        batch = read_batch()  # a dataset that calls the module gets placeholders here, as in a streamed run
        with self.page(partial(record, paged)):
            record_losses(paged, batch)
        expected = {} if is_exact else dict.fromkeys(paged, 1)
        if is_exact:
            with self.lend(partial(record, expected)):
                self._loader.load(self._values, {})
                record_losses(expected, read_batch())
        for name in sorted(paged.keys() | expected.keys()):
            if paged.get(name) != expected.get(name):
                raise RunError(f"loading parameters on demand changes the loss or gradient {name!r}")
