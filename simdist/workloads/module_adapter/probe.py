"""What a user's module does when it runs, found by a few passes before anything is trained.

A worker's loss must be a function of its parameters, its own buffers, its batch and the random numbers that are keyed
for it; otherwise engines would disagree, and sharded training would not be the training it stands for.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from simdist.errors import InputError, SimdistError
from simdist.program.objective import Draw, MicroBatch
from simdist.workloads.module_adapter.hidden_state import State
from simdist.workloads.module_adapter.layout import Held, matched
from simdist.workloads.module_adapter.param_swap import ModuleValues, extends, same
from simdist.workloads.module_adapter.settings import ModuleSettings
from simdist.workloads.rng import Drawing, generator_state

#: places in lists of layers
_NUMBERED = re.compile(r"\.\d+(?=\.)")
#: batches that are looked at to find what is never reached, or changes
PROBES = 4


class ProbedTask(Protocol):
    """The part of :class:`simdist.workloads.module.ModuleTask` that the probe uses."""

    joins: bool
    validation: Sequence[Any]

    @property
    def module(self) -> nn.Module: ...
    @property
    def remembering(self) -> tuple[object, ...]: ...
    def batch(self, slot: int, step: int) -> Any: ...
    def around(self, draw: Draw, *, watched: bool = False) -> AbstractContextManager[Drawing]: ...
    def run(self, params: dict[str, Tensor], buffers: Mapping[str, Tensor], micro: MicroBatch) -> Tensor: ...
    def judge(self, params: dict[str, Tensor], buffers: dict[str, Tensor], batch: Any) -> Tensor: ...


@dataclass(frozen=True)
class Trial:
    """What a few passes showed.

    Attributes:
        buffers: all of them as training starts with them.
        changing: names of those that passes change, and of parameters that they do (averages of weights, bounds).
        unreached: held parameters that no loss reached.
        sometimes: those that some losses did not reach.
        generators: random generators that the module or the loss holds and has not drawn from, by where they are, with
            their states.
    """

    buffers: dict[str, Tensor]
    changing: tuple[str, ...]
    unreached: frozenset[str]
    sometimes: frozenset[str]
    generators: dict[str, tuple[Any, int]]


def tried(task: ProbedTask, values: ModuleValues, start: dict[str, Tensor], settings: ModuleSettings) -> Trial:
    """Run the loss on a few batches, forward and backward, and one in eval mode.

    Args:
        values: of the module.
        start: the parameters as they are held.

    Raises:
        InputError: when the module or the loss raises, remembers something besides buffers, draws where nobody can
            follow, or changes parameters; when gradients are sparse; and when batches that are said to be joined change
            buffers or draw.
    """
    module, held = task.module, values.held
    own = dict(module.named_parameters())
    blamed = _Blamed(settings)
    buffers = {key: x.detach().clone() for key, x in module.named_buffers()}
    carried = dict(buffers)
    trained = {part for part in start if held.trained(part)}
    missed, sometimes = set(trained), set[str]()
    changing: set[str] = set()
    losses, moving = [], list[dict[str, Tensor]]()
    micros = [MicroBatch(task.batch(slot, 1), Draw(slot, 1)) for slot in range(PROBES)]
    on_meta, statistics = any(x.is_meta for x in start.values()), _Statistics()
    for micro in micros:
        with blamed.on(micro.data), task.around(micro.draw), statistics if on_meta else nullcontext():
            loss = task.run(start, carried, micro)
            loss.backward()
        losses.append(loss.detach())
        found = values.gradients(start)
        for part, grad in found.items():
            if grad.layout != torch.strided:
                raise InputError(f"got a sparse gradient of {part!r}; expected dense ones: sparse=False in its layer")
        missed -= found.keys()
        sometimes |= trained - found.keys()
        moving.append(_moved(values, start))
        after = {key: x.detach().clone() for key, x in module.named_buffers()}
        for key, x in after.items():
            if key not in carried or extends(x, carried[key]):
                buffers[key] = x  # a table, made as long as the data ask for, and kept
            elif values.rewritten(key, carried[key]):
                changing.add(key)
        changing |= {key for key, x in module.named_buffers() if x in statistics.written}
        carried = after
    if any(own.get(key) is not x for key, x in module.named_parameters()):
        raise InputError(
            f"got a module of {settings.model!r} that makes parameters in its forward pass, which no optimizer would "
            "know; expected all of them from the start"
        )
    changing |= _by_weights(values, moving)
    # averages of weights show only where the weights have moved, and bounds where they have moved far; shapes do not
    for factor in () if on_meta else (1.01, 10.0):
        moved = {part: x * factor if held.trained(part) else x for part, x in start.items()}
        moving = []
        for micro in micros[:2]:
            with suppress(Exception), torch.no_grad(), task.around(micro.draw):
                task.run(moved, buffers, micro)
            moving.append(_moved(values, moved))
        changing |= _by_weights(values, moving)
    generators = _check_repeats(task, start, buffers, micros[0], losses[0])
    _try_eval(task, start, buffers, blamed)
    if task.joins and changing:
        raise InputError(
            f"workload.joins: got true for a module that changes its buffer {min(changing)!r} in every forward pass, "
            "which joined batches would change otherwise; expected false"
        )
    changing |= {key for pattern in settings.changing for key in matched(pattern, buffers, "changing", "buffer")}
    missed -= _alike(missed, sometimes - missed)
    unreached = _unreached(missed, start, held, settings)
    return Trial(buffers, tuple(sorted(changing)), unreached, frozenset(sometimes), generators)


def _moved(values: ModuleValues, params: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return the module's parameters that a pass has changed, as it left them."""
    return {name: values.held.own[name].detach().clone() for name in values.changed(params, {})}


def _by_weights(values: ModuleValues, passes: list[dict[str, Tensor]]) -> set[str]:
    """Return the parameters, as they are held, that passes over several batches have changed.

    Raises:
        InputError: for a trained one that the batches changed each in its own way, so that replicas would drift apart.
    """
    names = {name for one in passes for name in one}
    for name in names:
        if values.held.own[name].requires_grad and not values.held.own[name].is_meta:
            first = passes[0].get(name)
            if first is None or any(name not in one or not same(one[name], first) for one in passes):
                raise InputError(changed_parameter(name))
    return {part for name in names for part in values.held.parts[name]}


def _alike(missed: set[str], sometimes: set[str]) -> set[str]:
    """Return those that no loss has reached yet, but some of whose like: the experts of a layer, blocks of a list."""
    kinds = {_NUMBERED.sub(".*", name) for name in sometimes}
    return {name for name in missed if _NUMBERED.sub(".*", name) in kinds}


def _unreached(missed: set[str], start: dict[str, Tensor], held: Held, settings: ModuleSettings) -> frozenset[str]:
    if settings.unreached is None:
        return frozenset(missed)
    said = {part for pattern in settings.unreached for part in matched(pattern, start, "unreached")}
    trained = {part for part in said if held.trained(part)}
    if wrong := sorted(trained - missed):
        raise InputError(
            f"workload.unreached: got {wrong[0]!r}, which the loss reaches; expected patterns of parameters without a "
            "gradient, or null"
        )
    return frozenset(trained)


def _check_repeats(
    task: ProbedTask, params: dict[str, Tensor], buffers: dict[str, Tensor], micro: MicroBatch, before: Tensor
) -> dict[str, tuple[Any, int]]:
    """Look at the first batch again, twice: nothing but what is handed in may have changed.

    What a pass notes of itself (features that a hook keeps, tables made once) is the same after two equal passes; what
    it remembers of earlier ones is not. Gradients are wanted as in the first pass, as torch has other kernels where
    none are.

    Returns:
        the generators that nobody has drawn from.
    """
    if before.is_meta:
        return {}
    states = []
    for _ in range(2):
        with task.around(micro.draw, watched=True) as drawing:
            loss = task.run(params, buffers, micro)
            loss.backward()
        states.append(State(*task.remembering))
    first, second = states
    if (where := second.differs(first)) is not None:
        if where in second.generators:
            raise InputError(own_generator(where))
        raise InputError(
            f"got a module or a loss that remembers something from pass to pass, in {where!r}; all workers would share "
            "it, in another order on every engine; expected no state outside of registered buffers: "
            "self.register_buffer('name', torch.zeros(())) makes one for a counter, an average or a hidden state"
        )
    again = loss.detach()
    # atomic additions of a GPU come in any order
    same = torch.equal(before, again) if before.device.type == "cpu" else torch.allclose(before, again, rtol=1e-4)
    if not same and torch.isfinite(before):
        raise InputError(
            f"got a module whose loss on one batch was {before.item():.9g} and later {again.item():.9g}, with the same "
            "parameters, buffers and random numbers; expected no state outside of registered buffers (a counter, a "
            "hidden state that is kept), and random numbers from torch's, NumPy's or random's global functions, which "
            "are keyed, not from a generator of its own"
        )
    if drawing.used and task.joins:
        raise InputError(
            "workload.joins: got true for a module that draws random numbers (dropout, stochastic depth), which joined "
            "batches would draw otherwise than workers by themselves; expected false"
        )
    return {where: (x, generator_state(x)) for where, x in second.generators.items()}


def _try_eval(task: ProbedTask, params: dict[str, Tensor], buffers: dict[str, Tensor], blamed: _Blamed) -> None:
    """Judge one batch, as the first validation may come days later."""
    for batch in task.validation[:1]:
        if not any(x.is_meta for x in params.values()):
            with (
                blamed.on(
                    batch[1],
                    "; it did so in eval mode on validation data, as the model is judged: expected a loss that takes "
                    "what the module returns there, too",
                ),
                torch.no_grad(),
            ):
                task.judge(params, buffers, batch)


def trained_in(module: nn.Module) -> dict[nn.Module, bool]:
    """Return the mode in which each layer trains: that in which the factory returned it.

    A ``train()`` of a module's own, which training loops call, may keep layers in eval mode (frozen batch norm).
    """
    returned = {layer: layer.training for layer in module.modules()}
    for layer in returned:
        if layer.training and type(layer).train is not nn.Module.train:
            layer.train()
    modes = {layer: mode and layer.training for layer, mode in returned.items()}
    for layer, mode in modes.items():
        layer.training = mode
    return modes


def changed_parameter(name: str) -> str:
    """Return what to say of a module that changes one of its trained parameters by itself."""
    return (
        f"got a module that changes its parameter {name!r} in its own passes, by the batch that it sees: replicas "
        "would drift apart under DDP, and FSDP2 would lose it; expected a function of the weights alone, such as a "
        "bound, or one call of the module on data in the function that makes it, for weights that the first batch sets"
    )


def own_generator(where: str) -> str:
    """Return what to say of a random generator that is not keyed."""
    return (
        f"got a module or a loss with a random generator of its own, {where!r}, whose state all workers would share; "
        "expected random numbers from torch's, NumPy's or random's global functions, which are keyed, not from a "
        "generator of its own"
    )


class _Statistics(TorchDispatchMode):
    """Notes the running statistics that batch norm writes: on meta neither a value nor the operator's schema tells."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it without types
        self.written: set[Tensor] = set()

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # see FlopCounter

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is torch.ops.aten.native_batch_norm.default:
            _, _, _, mean, variance, training, *_ = args
            self.written |= {x for x in (mean, variance) if training and x is not None}
        return func(*args, **(kwargs or {}))


class _Blamed:
    """Turns what a user's code raises into a message that names it, and the batch."""

    def __init__(self, settings: ModuleSettings) -> None:
        self._name = settings.loss or settings.model
        whole = "; workload.loss is null, so that the module gets the whole batch and returns its loss"
        self._hint = whole if settings.loss is None else ""

    def on(self, data: Any, hint: str | None = None) -> _Blamed:
        """Return this for a batch."""
        self._data, self._more = data, hint
        return self

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        if not isinstance(error, Exception) or isinstance(error, SimdistError):
            return
        shapes = [tuple(x.shape) for x in tree_leaves(self._data) if isinstance(x, Tensor)]
        if any(isinstance(x, Tensor) and x.is_meta for x in tree_leaves(self._data)):
            return  # a plan says by itself what a method cannot do on shapes
        raise InputError(
            f"the module or the loss {self._name!r} raised {type(error).__name__} on a batch of shapes {shapes}: "
            f"{error}{self._hint if self._more is None else self._more}"
        ) from error
