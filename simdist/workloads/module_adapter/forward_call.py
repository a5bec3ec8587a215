"""How a user's module and loss are called on a batch."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn

from simdist.errors import InputError
from simdist.workloads.callables import resolve

#: keys that are taken for the target of a dict, where one of them is there
TARGETS = ("labels", "label", "targets", "target", "y")


class Calling:
    """Turns a batch into a loss.

    A tuple ``(input, ..., target)`` is ``loss(module(input, ...), target)``; a dict ``loss(module(**rest),
    batch[target])``. Without a loss the module gets the whole batch, by place or by key, and returns the loss itself.
    """

    def __init__(self, module: nn.Module, model: str, loss: str | None, target: str | None) -> None:
        self._module, self._model, self._path, self._target = module, model, loss, target
        self._loss = None if loss is None else _function(loss)

    @property
    def function(self) -> Callable[..., Any] | None:
        """The user's loss, where the module does not return it."""
        return self._loss

    def loss(self, called: Callable[..., Any], batch: Any) -> Tensor:
        """Return the loss of a batch.

        Args:
            called: the module, perhaps with other parameters.

        Raises:
            InputError: for a batch without a target, or what is no scalar.
        """
        if self._loss is None:
            if isinstance(batch, Mapping):
                return self._own(called(**batch))
            return self._own(called(*batch) if isinstance(batch, tuple) else called(batch))
        if isinstance(batch, Mapping):
            key = self._key(batch)
            rest = {name: x for name, x in batch.items() if name != key}
            return self._scalar(self._loss(called(**rest), batch[key]))
        if not isinstance(batch, tuple) or len(batch) < 2:
            got = f"{len(batch)} tensor(s)" if isinstance(batch, tuple) else f"a {type(batch).__name__}"
            raise InputError(
                f"the dataset gave batches of {got}; expected (input, ..., target), a dict with a target, or "
                "workload.loss null for a module that returns its loss"
            )
        *inputs, target = batch
        return self._scalar(self._loss(called(*inputs), target))

    def _key(self, batch: Mapping[str, Any]) -> str:
        if self._target is not None:
            if self._target not in batch:
                raise InputError(
                    f"workload.target: got {self._target!r}; expected a key of the batch: {', '.join(map(str, batch))}"
                )
            return self._target
        there = [key for key in TARGETS if key in batch]
        if len(there) != 1:
            raise InputError(
                f"the dataset gave batches with the keys {', '.join(map(str, batch))}, of which {len(there)} may be "
                f"the target ({', '.join(TARGETS)}); expected workload.target: the key of the target"
            )
        return there[0]

    def _own(self, output: Any) -> Tensor:
        """Return the loss that a module returned, alone or beside other things."""
        found = getattr(output, "loss", None)
        if isinstance(output, Mapping):
            found = output.get("loss")
        elif isinstance(output, Tensor):
            found = output
        elif found is None and isinstance(output, tuple | list):
            scalars = [x for x in output if isinstance(x, Tensor) and x.ndim == 0 and x.is_floating_point()]
            found = scalars[0] if len(scalars) == 1 else None
        if found is None:
            raise InputError(
                f"workload.loss is null, but the module of {self._model!r} returned {_words(output)}; expected its "
                "loss: a scalar, a tuple with one scalar, or something with .loss"
            )
        return self._scalar(found)

    def _scalar(self, value: Any) -> Tensor:
        if not isinstance(value, Tensor) or value.shape != () or not value.is_floating_point():
            raise InputError(
                f"loss {self._path or self._model!r} returned {_words(value)}; expected a scalar tensor, such as the "
                "mean over the batch"
            )
        return value


def _function(path: str) -> Callable[..., Any]:
    """Return a loss that is a function, or an object without anything to train.

    Raises:
        InputError: for a class, and for a criterion with parameters of its own, which nothing would train.
    """
    loss = resolve(path, "loss")
    if isinstance(loss, type):
        raise InputError(
            f"got loss {path!r}, which is the class {loss.__name__}; expected a function (output, target), such as "
            "torch.nn.functional:cross_entropy, or an object at the top level of a file, 'path/file.py:criterion'"
        )
    if isinstance(loss, nn.Module) and (names := [name for name, _ in loss.named_parameters()]):
        raise InputError(
            f"got loss {path!r} with parameters of its own ({', '.join(names)}), which are no part of the model, so "
            "that nothing would train them; expected a module that holds the criterion and returns its loss, with "
            "workload.loss: null"
        )
    return loss


def _words(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"shape {tuple(value.shape)}, {str(value.dtype).removeprefix('torch.')}"
    if isinstance(value, tuple | list):
        return f"a {type(value).__name__} of {', '.join(_words(x) for x in value)}"
    return type(value).__name__
