"""Calling convention for applying a user's module and loss function to a batch."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn

from simdist._src.base.errors import InputError
from simdist._src.models.callables import resolve_callable
from simdist._src.models.partition import METADATA_FIELDS, Partition

#: Default target keys of a dict batch. Exactly one must be present.
DEFAULT_TARGET_KEYS = ("labels", "label", "targets", "target", "y")


class LossCaller:
    """Helper that computes the loss of a batch from a module and an optional loss function.

    A tuple batch ``(input, ..., target)`` is evaluated as ``loss(module(input, ...), target)``, and a dict batch as
    ``loss(module(**rest), batch[target])``. Without a loss function, the module receives the whole batch as positional
    or keyword arguments and must return the loss. ``to_arguments``, if given, first converts each batch to one of these
    forms.

    Attributes:
        function: The user's loss function, or None if the module returns the loss.
        target: The key of the target in dict batches, if the user named one.
    """

    def __init__(
        self,
        module: nn.Module,
        model: str,
        loss: str | None,
        target: str | None,
        to_arguments: Callable[[Any], Any] | None = None,
    ) -> None:
        self._to_arguments = to_arguments
        self._model = model
        self._path = loss
        self.target = target
        self.function = None if loss is None else _resolve_loss(loss)

    def loss(self, called: Callable[..., Any], batch: Any) -> Tensor:
        """Return the loss of a batch.

        Args:
            called: The module, or a wrapper around it.

        Raises:
            InputError: If the batch has no target or the loss is not a scalar.
        """
        if self._to_arguments is not None:
            batch = self._to_arguments(batch)
        if self.function is None:
            if isinstance(batch, Mapping):
                return self._extract_loss(called(**batch))
            return self._extract_loss(called(*batch) if isinstance(batch, tuple) else called(batch))
        if isinstance(batch, Mapping):
            key = self._target_key(batch)
            rest = {name: x for name, x in batch.items() if name != key}
            return self._check_scalar(self.function(called(**rest), batch[key]))
        if not isinstance(batch, tuple) or len(batch) < 2:
            got = f"{len(batch)} tensor(s)" if isinstance(batch, tuple) else f"a {type(batch).__name__}"
            raise InputError(
                f"the dataset returned batches of {got}; expected (input, ..., target), a dict with a target, or "
                "workload.loss null for a module that returns its loss"
            )
        *inputs, target = batch
        return self._check_scalar(self.function(called(*inputs), target))

    def find_target(self, batch: Any) -> Any:
        """Return the target of a batch, or None if it has none."""
        if self._to_arguments is not None:
            batch = self._to_arguments(batch)
        if isinstance(batch, Mapping):
            return next((batch[key] for key in (self.target, *DEFAULT_TARGET_KEYS) if key in batch), None)
        return batch[-1] if isinstance(batch, tuple) and len(batch) > 1 else None

    def _target_key(self, batch: Mapping[str, Any]) -> str:
        if self.target is not None:
            if self.target not in batch:
                raise InputError(
                    f"workload.target: got {self.target!r}; expected a key of the batch: {', '.join(map(str, batch))}"
                )
            return self.target
        present = [key for key in DEFAULT_TARGET_KEYS if key in batch]
        if len(present) != 1:
            raise InputError(
                f"the dataset returned batches with the keys {', '.join(map(str, batch))}, of which {len(present)} "
                f"match a default target key ({', '.join(DEFAULT_TARGET_KEYS)}); expected workload.target: the key of "
                "the target"
            )
        return present[0]

    def _extract_loss(self, output: Any) -> Tensor:
        """Extract the loss from the output of a module that computes its own loss."""
        loss = getattr(output, "loss", None)
        if isinstance(output, Mapping):
            loss = output.get("loss")
        elif isinstance(output, Tensor):
            loss = output
        elif loss is None and isinstance(output, tuple | list):
            scalars = [x for x in output if isinstance(x, Tensor) and x.ndim == 0 and x.is_floating_point()]
            loss = scalars[0] if len(scalars) == 1 else None
        if loss is None:
            raise InputError(
                f"workload.loss is null, but the module from {self._model!r} returned {_describe(output)}; expected "
                "its loss: a scalar, a tuple with one scalar, or an object with a .loss attribute"
            )
        return self._check_scalar(loss)

    def _check_scalar(self, value: Any) -> Tensor:
        if not isinstance(value, Tensor) or value.shape != () or not value.is_floating_point():
            raise InputError(
                f"loss {self._path or self._model!r} returned {_describe(value)}; expected a scalar tensor, such as "
                "the mean over the batch"
            )
        return value


def drop_metadata(module: nn.Module, partition: Partition | None, target: str | None) -> Callable[[Any], Any]:
    """Return a function that removes keys such as ``source`` from dict batches, unless the module takes them."""
    parameters = inspect.signature(module.forward).parameters
    named = [] if partition is None else [str(partition.field).partition(".")[0]]
    unused = {*METADATA_FIELDS, *named} - {*parameters, *DEFAULT_TARGET_KEYS, target}
    if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        unused.clear()

    def select(batch: Any) -> Any:
        return {key: x for key, x in batch.items() if key not in unused} if isinstance(batch, Mapping) else batch

    return select


def _resolve_loss(path: str) -> Callable[..., Any]:
    """Import the loss function at ``path``.

    Raises:
        InputError: If the object is a class, or a criterion with parameters, which no optimizer would update.
    """
    loss = resolve_callable(path, "loss")
    if isinstance(loss, type):
        raise InputError(
            f"got loss {path!r}, which is the class {loss.__name__}; expected a function (output, target), such as "
            "torch.nn.functional:cross_entropy, or an object at the top level of a file, 'path/file.py:criterion'"
        )
    if isinstance(loss, nn.Module) and (names := [name for name, _ in loss.named_parameters()]):
        raise InputError(
            f"got loss {path!r} with its own parameters ({', '.join(names)}), which are not part of the model and "
            "would not be trained; expected a module that contains the criterion and returns its loss, with "
            "workload.loss: null"
        )
    return loss


def _describe(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"shape {tuple(value.shape)}, {str(value.dtype).removeprefix('torch.')}"
    if isinstance(value, tuple | list):
        return f"a {type(value).__name__} of {', '.join(_describe(x) for x in value)}"
    return type(value).__name__
