"""What each parameter of a user's module is used as, read off the graph that a forward pass leaves for autograd.

The reference implementations of Muon and Dion ask their users to sort parameters: hidden weights of two dimensions and
more to the spectral rule; embeddings, the output layer, gains and biases to AdamW; of convolutions all but the first
(KellerJordan/Muon, README; microsoft/dion, ``flatten``). Where a weight stands in a model does not follow from its name
or its place in a list, but from what is computed with it:

- it is a *matrix* where it enters a matrix product, a convolution or a recurrent layer, perhaps through views of it;
- what is computed from it element by element counts as it does: normed, masked or rounded weights, parametrizations;
- of these it is the *head* where nothing that follows its first use, up to the loss, is multiplied by another weight
  (gradients with respect to the input, such as forces, use all weights once more);
- it is an *embedding* where rows of it are looked up (also where a tied head multiplies by it, too), and where it is
  the kernel of a convolution that reads the data, such as patches of an image;
- all else is a *vector*.

A weight of more than two dimensions in a matrix product is a stack of matrices (experts); kernels are flattened.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from simdist.workloads.workload import Role

#: autograd nodes by their names without the ending ``Backward0``
_PRODUCTS = frozenset(
    {
        *("Mm", "Addmm", "Bmm", "Baddbmm", "Addbmm", "Mv", "Addmv", "Linear", "MkldnnLinear", "GroupedMm", "ScaledMm"),
        *("Trilinear", "MkldnnRnnLayer", "CudnnRnn", "MiopenRnn"),
    }
)
_CONVOLUTIONS = frozenset(
    {"Convolution", "SlowConv2D", "SlowConv3D", "MkldnnConvolution", "CudnnConvolution", "ConvDepthwise2D"}
)
#: which input of a product is only added to it, and which is what a layer reads, where that is not the first
_ADDED = {**dict.fromkeys(("Addmm", "Baddbmm", "Addbmm", "Addmv"), 0), **dict.fromkeys(_CONVOLUTIONS, 2), "Linear": 2}
_READ = dict.fromkeys(("Addmm", "Baddbmm", "Addbmm", "Addmv"), 1)
_LOOK_UPS = frozenset({"Embedding", "EmbeddingBag", "Index", "IndexSelect", "Gather"})
#: nodes that only lay numbers out anew or cast them
_VIEWS = frozenset(
    {
        *("T", "Mt", "Transpose", "Permute", "Movedim", "View", "UnsafeView", "ReshapeAlias", "Alias", "AsStrided"),
        *("Expand", "Unsqueeze", "Squeeze", "Slice", "Select", "Narrow", "Split", "SplitWithSizes", "Unbind"),
        *("Diagonal", "Clone", "Copy", "ToCopy", "Stack", "Repeat"),
    }
)


class Use(NamedTuple):
    """The role of a parameter; ``stacked``: as a matrix it is a stack of them."""

    role: Role
    stacked: bool = False


class _Operand(NamedTuple):
    """Where a parameter enters a node: as the how manieth input, and whether transposed, as a Linear's weight is."""

    node: Any
    place: int
    transposed: bool


@contextmanager
def all_differentiated(module: nn.Module) -> Iterator[None]:
    """Let frozen parameters have a graph for the while, so that it shows what they are used as."""
    frozen = [x for x in module.parameters() if not x.requires_grad]
    try:
        for x in frozen:
            x.requires_grad_()
        yield
    finally:
        for x in frozen:
            x.requires_grad_(False)


def used_as(value: Tensor, leaves: Mapping[str, Tensor], module: nn.Module) -> dict[str, Use]:
    """Return the use of each parameter.

    Args:
        value: the loss, or whatever a forward pass gave, with its graph.
        leaves: the parameters as they went into it, all requiring grad.
        module: says what kind of layer a parameter is of, where the graph does not show it (custom functions).
    """
    graph = _Graph(value)
    operands = {name: graph.operands(x) for name, x in leaves.items()}
    for name, x in leaves.items():
        if x.ndim > 1 and not any(_multiplies(one) or _kind(one.node) in _LOOK_UPS for one in operands[name]):
            operands[name] |= graph.operands_of_derived(x)
    multiplied: dict[Any, dict[str, _Operand]] = defaultdict(dict)
    for name, found in operands.items():
        for operand in found:
            if leaves[name].ndim > 1 and _multiplies(operand):
                multiplied[operand.node][name] = operand
    layers = {name: type(layer) for name, layer in module.named_modules()}
    return {
        name: _use(name, x, operands[name], multiplied, graph, layers.get(name.rpartition(".")[0], nn.Module))
        for name, x in leaves.items()
    }


def _use(
    name: str,
    leaf: Tensor,
    operands: Collection[_Operand],
    multiplied: Mapping[Any, Mapping[str, _Operand]],
    graph: _Graph,
    layer: type[nn.Module],
) -> Use:
    if leaf.ndim < 2:
        return Use("vector")
    if any(_kind(operand.node) in _LOOK_UPS for operand in operands) or issubclass(
        layer, nn.Embedding | nn.EmbeddingBag
    ):
        return Use("embedding")
    starts = [operand.node for operand in operands if name in multiplied.get(operand.node, ())]
    if not starts:
        # nothing that is known: its layer tells; a row or a column beside its weight is a gain (weight_norm's)
        weighs = issubclass(layer, nn.Linear | nn.modules.conv._ConvNd) and leaf.numel() > max(leaf.shape)
        return Use("matrix" if weighs else "vector")
    if all(_is_read(name, multiplied[node]) for node in starts):
        return Use("embedding")
    kernel = all(_kind(node) in _CONVOLUTIONS for node in starts)
    stacked = leaf.ndim > 2 and not kernel
    first = min(starts, key=lambda node: node._sequence_nr())
    if not any(other != name for node in graph.after(first) for other in multiplied.get(node, ())):
        return Use("head", stacked)
    if kernel and not any(graph.reads_parameters(node) for node in starts):
        return Use("embedding")
    return Use("matrix", stacked)


def _multiplies(operand: _Operand) -> bool:
    """Whether a parameter is a factor of a product there: also of a function of the user's own, which shows nothing."""
    kind = _kind(operand.node)
    if isinstance(operand.node, BackwardCFunction):
        return True
    return kind in _PRODUCTS | _CONVOLUTIONS and operand.place != _ADDED.get(kind)


def _is_read(name: str, together: Mapping[str, _Operand]) -> bool:
    """Whether a parameter is what another one's Linear layer reads: a learned query or latent."""
    mine = together[name]
    return not mine.transposed and any(
        other.transposed and other.place > mine.place for key, other in together.items() if key != name
    )


class _Graph:
    """The nodes of a graph, and which of them come after which on the way to the loss."""

    def __init__(self, value: Tensor) -> None:
        self._users: dict[Any, list[tuple[Any, int]]] = defaultdict(list)
        self._leaves: dict[int, Any] = {}
        seen: set[Any] = set()
        waiting: list[Any] = [value.grad_fn] if value.grad_fn is not None else []
        while waiting:
            node = waiting.pop()
            if node in seen:
                continue
            seen.add(node)
            variable = getattr(node, "variable", None)
            if variable is not None:
                self._leaves[id(variable)] = node
            for place, (before, _) in enumerate(node.next_functions):
                if before is not None:
                    self._users[before].append((node, place))
                    waiting.append(before)

    def operands(self, leaf: Tensor) -> set[_Operand]:
        """Return where a leaf itself, or views of it, are computed with."""
        start = self._leaves.get(id(leaf))
        found: set[_Operand] = set()
        waiting = [(start, False)] if start is not None else []
        seen: set[Any] = set()
        while waiting:
            before, transposed = waiting.pop()
            for node, place in self._users[before]:
                if _kind(node) not in _VIEWS and not (_kind(node) == "Cat" and self._of_parameters(node)):
                    found.add(_Operand(node, place, transposed))
                elif node not in seen:
                    seen.add(node)
                    waiting.append((node, transposed != (_kind(node) in ("T", "Mt"))))
        return found

    def operands_of_derived(self, leaf: Tensor) -> set[_Operand]:
        """Return where weights that are computed from a leaf, as large as it is, are multiplied by as weights."""
        start = self._leaves.get(id(leaf))
        found: set[_Operand] = set()
        waiting = [(start, False)] if start is not None else []
        seen: set[Any] = set()
        while waiting:
            before, transposed = waiting.pop()
            for node, place in self._users[before]:
                kind = _kind(node)
                if kind in _PRODUCTS | _CONVOLUTIONS:
                    # the first of two is what a layer reads: a table that was added to the data, for one
                    if place != _ADDED.get(kind) and (transposed or place > _READ.get(kind, 0)):
                        found.add(_Operand(node, place, transposed))
                elif node in seen or kind in _LOOK_UPS or _numbers(node) != leaf.numel():
                    continue
                elif all(self._is_weight(other, leaf) for other, _ in node.next_functions if other is not before):
                    seen.add(node)
                    waiting.append((node, transposed != (kind in ("T", "Mt"))))
        return found

    def _is_weight(self, node: Any, leaf: Tensor) -> bool:
        """Whether what is put together with a leaf is no data: a constant, a number or norm, or of parameters, too."""
        if node is None or getattr(node, "variable", None) is not None or _numbers(node) < leaf.numel():
            return True
        if _kind(node) in _LOOK_UPS or (_kind(node) in _PRODUCTS and None in [one for one, _ in node.next_functions]):
            return False
        return all(self._is_weight(before, leaf) for before, _ in node.next_functions)

    def after(self, start: Any) -> Iterator[Any]:
        """Yield the nodes on the way from a node to the loss."""
        waiting, seen = [start], {start}
        while waiting:
            for node, _ in self._users[waiting.pop()]:
                if node not in seen:
                    seen.add(node)
                    yield node
                    waiting.append(node)

    def _of_parameters(self, node: Any) -> bool:
        """Whether a node puts together nothing but parameters, or views of them: weights that are joined."""
        if node is None:
            return False
        if getattr(node, "variable", None) is not None:
            return True
        if _kind(node) not in _VIEWS | {"Cat"}:
            return False
        return all(self._of_parameters(before) for before, _ in node.next_functions)

    def reads_parameters(self, node: Any) -> bool:
        """Whether what a layer reads depends on parameters: its first input does."""
        return bool(node.next_functions) and node.next_functions[0][0] is not None


def _numbers(node: Any) -> int:
    """Return the numbers of a node's first output."""
    return math.prod(node._input_metadata[0].shape)


def _kind(node: Any) -> str:
    """Return a node's name without its ending: ``MmBackward0`` is ``Mm``."""
    name: str = node.name()
    return name.rstrip("0123456789").removesuffix("Backward")
