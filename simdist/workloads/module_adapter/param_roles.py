"""Inference of each parameter's optimizer role, for scenarios and for :mod:`simdist.optim`.

The reference implementations of Muon and Dion require users to group parameters by hand. Hidden weights with two or
more dimensions, including all convolutions but the first, use the spectral optimizer. Embeddings, the output layer,
gains and biases use AdamW (KellerJordan/Muon, README; microsoft/dion, ``flatten``). Names and registration order do not
reveal these roles, so they are inferred from how a forward pass uses each parameter:

- A *matrix* is an operand of a matmul, convolution or recurrent layer, directly or through views. Elementwise
  transformations of a weight (normalization, masking, rounding, parametrizations) count as the weight itself.
- The *head* is a matrix after whose first use no other weight is multiplied on the way to the loss. Only the first use
  counts, because gradients with respect to the input (such as forces) use all weights again.
- An *embedding* is a table whose rows are looked up, even if a tied head also multiplies by it, or the kernel of a
  convolution applied directly to the data, such as a patch embedding.
- Everything else is a *vector*.

A matmul weight with more than two dimensions is a stack of matrices (experts). Convolution kernels are flattened.

Before any forward pass, the same roles are estimated from layer types, shapes and registration order.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from simdist.workloads.flops.stand_ins import KernelStandIn
from simdist.workloads.workload import Role

#: Autograd node names, without the suffix ``Backward0``.
_MATMULS = frozenset(
    {
        *("Mm", "Addmm", "Bmm", "Baddbmm", "Addbmm", "Mv", "Addmv", "Linear", "MkldnnLinear", "GroupedMm", "ScaledMm"),
        *("Trilinear", "MkldnnRnnLayer", "CudnnRnn", "MiopenRnn"),
    }
)
_CONVOLUTIONS = frozenset(
    {"Convolution", "SlowConv2D", "SlowConv3D", "MkldnnConvolution", "CudnnConvolution", "ConvDepthwise2D"}
)
#: Input index of the additive term (bias) of each node type, and of the activation where that is not input 0.
_BIAS_INPUT = {
    **dict.fromkeys(("Addmm", "Baddbmm", "Addbmm", "Addmv"), 0),
    **dict.fromkeys(_CONVOLUTIONS, 2),
    "Linear": 2,
}
_ACTIVATION_INPUT = dict.fromkeys(("Addmm", "Baddbmm", "Addbmm", "Addmv"), 1)
_LOOKUPS = frozenset({"Embedding", "EmbeddingBag", "Index", "IndexSelect", "Gather"})
#: Nodes that only rearrange, copy or cast elements.
_VIEWS = frozenset(
    {
        *("T", "Mt", "Transpose", "Permute", "Movedim", "View", "UnsafeView", "ReshapeAlias", "Alias", "AsStrided"),
        *("Expand", "Unsqueeze", "Squeeze", "Slice", "Select", "Narrow", "Split", "SplitWithSizes", "Unbind"),
        *("Diagonal", "Clone", "Copy", "ToCopy", "Stack", "Repeat"),
    }
)


class InferredRole(NamedTuple):
    """A parameter's inferred optimizer role (matrix, embedding, head or vector) and whether it is a matrix stack."""

    role: Role
    stacked: bool = False

    @property
    def setting(self) -> str:
        """The value of the setting ``roles`` that has the same effect."""
        return "stacked" if self.stacked and self.role == "matrix" else self.role


class _Operand(NamedTuple):
    """One use of a parameter: the autograd node, the input index, and whether it is transposed like a Linear weight."""

    node: Any
    place: int
    transposed: bool


@contextmanager
def unfreeze_parameters(module: nn.Module) -> Iterator[None]:
    """Temporarily set ``requires_grad`` on frozen parameters, so that they appear in the autograd graph."""
    with ExitStack() as restore:
        for x in module.parameters():
            if not x.requires_grad:
                restore.callback(x.requires_grad_, False)
                x.requires_grad_()
        yield


def infer_roles(
    value: Tensor | Sequence[Tensor] | None, leaves: Mapping[str, Tensor], module: nn.Module
) -> dict[str, InferredRole]:
    """Classify each parameter as a hidden matrix, embedding, head or vector from the autograd graph of ``value``.

    Args:
        value: The loss or other outputs of a forward pass. If None, the roles are estimated from ``module`` alone.
        leaves: The parameters by name. All must require grad, unless ``value`` is None.
        module: The module. Its layer types decide where the graph is inconclusive, as with custom autograd functions.
    """
    if value is None:
        estimated = _estimate_roles(module)
        return {name: estimated[x] for name, x in leaves.items()}
    graph = _Graph([value] if isinstance(value, Tensor) else value)
    operands = {name: graph.operands(x) for name, x in leaves.items()}
    for name, x in leaves.items():
        if x.ndim > 1 and not any(_multiplies(use) or _kind(use.node) in _LOOKUPS for use in operands[name]):
            operands[name] |= graph.operands_of_derived(x)
    multiplied: dict[Any, dict[str, _Operand]] = defaultdict(dict)
    for name, uses in operands.items():
        for operand in uses:
            if leaves[name].ndim > 1 and _multiplies(operand):
                multiplied[operand.node][name] = operand
    layers = {name: type(layer) for name, layer in module.named_modules()}
    return {
        name: _infer_role(name, x, operands[name], multiplied, graph, layers.get(name.rpartition(".")[0], nn.Module))
        for name, x in leaves.items()
    }


def find_used_parameters(outputs: Sequence[Tensor], leaves: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the ``leaves`` that appear in the autograd graph of ``outputs``."""
    graph = _Graph(outputs)
    return {name for name, x in leaves.items() if graph.operands(x)}


def _estimate_roles(module: nn.Module) -> dict[Tensor, InferredRole]:
    """Return the roles that a forward pass shows for common architectures.

    Convolution kernels and two-dimensional weights are matrices, and other parameters with three dimensions longer than
    one are stacks. Lookup tables and a leading convolution are embeddings. The head is ``get_output_embeddings()`` if
    the module has that method, and otherwise the last matrix.
    """
    weights: list[Tensor] = []
    stacks: list[Tensor] = []
    embeddings: list[Tensor] = []
    head = None
    for layer in module.modules():
        if head is None and callable(find_head := getattr(layer, "get_output_embeddings", None)):
            head = getattr(find_head(), "weight", None)
        for name, param in layer.named_parameters(recurse=False):
            if param.ndim < 2 or isinstance(layer, nn.LayerNorm | nn.RMSNorm):
                continue
            is_kernel = isinstance(layer, nn.modules.conv._ConvNd)
            if isinstance(layer, nn.Embedding | nn.EmbeddingBag) or (is_kernel and not weights and not embeddings):
                embeddings.append(param)
            elif is_kernel or (param.ndim == 2 and "weight" in name):
                weights.append(param)
            elif param.ndim == 3 and min(param.shape) > 1:
                stacks.append(param)
    roles: dict[Tensor, InferredRole] = dict.fromkeys(module.parameters(), InferredRole("vector"))
    roles |= dict.fromkeys(stacks, InferredRole("matrix", stacked=True))
    roles |= dict.fromkeys(weights, InferredRole("matrix"))
    roles |= dict.fromkeys(weights[-1:] if head is None else [head], InferredRole("head"))
    return roles | dict.fromkeys(embeddings, InferredRole("embedding"))


def _infer_role(
    name: str,
    leaf: Tensor,
    operands: Collection[_Operand],
    multiplied: Mapping[Any, Mapping[str, _Operand]],
    graph: _Graph,
    layer: type[nn.Module],
) -> InferredRole:
    if leaf.ndim < 2:
        return InferredRole("vector")
    if any(_kind(operand.node) in _LOOKUPS for operand in operands) or issubclass(
        layer, nn.Embedding | nn.EmbeddingBag
    ):
        return InferredRole("embedding")
    starts = [operand.node for operand in operands if name in multiplied.get(operand.node, ())]
    if not starts:
        # No known matmul uses the parameter, so decide by layer type. A single row or column is a gain (weight_norm).
        is_weight = issubclass(layer, nn.Linear | nn.modules.conv._ConvNd) and leaf.numel() > max(leaf.shape)
        return InferredRole("matrix" if is_weight else "vector")
    if all(_is_linear_input(name, multiplied[node]) for node in starts):
        return InferredRole("embedding")
    kernel = all(_kind(node) in _CONVOLUTIONS for node in starts)
    stacked = leaf.ndim > 2 and not kernel
    first = min(starts, key=lambda node: node._sequence_nr())
    if not any(other != name for node in graph.after(first) for other in multiplied.get(node, ())):
        return InferredRole("head", stacked)
    if kernel and not any(graph.reads_parameters(node) for node in starts):
        return InferredRole("embedding")
    return InferredRole("matrix", stacked)


def _multiplies(operand: _Operand) -> bool:
    """Return whether the operand is a factor of a matmul or convolution. Custom autograd functions count as such."""
    kind = _kind(operand.node)
    if isinstance(operand.node, BackwardCFunction):
        return kind != KernelStandIn.__name__  # its parameters are decay rates and biases
    return kind in _MATMULS | _CONVOLUTIONS and operand.place != _BIAS_INPUT.get(kind)


def _is_linear_input(name: str, together: Mapping[str, _Operand]) -> bool:
    """Return whether the parameter is the input of a Linear layer, such as a learned query or latent."""
    operand = together[name]
    return not operand.transposed and any(
        other.transposed and other.place > operand.place for key, other in together.items() if key != name
    )


class _Graph:
    """An autograd graph with forward edges, from each node to its consumers."""

    def __init__(self, outputs: Sequence[Tensor]) -> None:
        self._users: dict[Any, list[tuple[Any, int]]] = defaultdict(list)
        self._leaves: dict[int, Any] = {}
        seen: set[Any] = set()
        stack: list[Any] = [x.grad_fn for x in outputs if x.grad_fn is not None]
        while stack:
            node = stack.pop()
            if node in seen:
                continue
            seen.add(node)
            variable = getattr(node, "variable", None)
            if variable is not None:
                self._leaves[id(variable)] = node
            for index, (producer, _) in enumerate(node.next_functions):
                if producer is not None:
                    self._users[producer].append((node, index))
                    stack.append(producer)

    def operands(self, leaf: Tensor) -> set[_Operand]:
        """Return the uses of a parameter, following views and concatenations of parameters."""
        uses: set[_Operand] = set()
        stack = [(self._leaves.get(id(leaf)), False)]
        seen: set[Any] = set()
        while stack:
            producer, transposed = stack.pop()
            for node, index in self._users[producer]:
                if _kind(node) not in _VIEWS and not (_kind(node) == "Cat" and self._is_parameter_view(node)):
                    uses.add(_Operand(node, index, transposed))
                elif node not in seen:
                    seen.add(node)
                    stack.append((node, transposed != (_kind(node) in ("T", "Mt"))))
        return uses

    def operands_of_derived(self, leaf: Tensor) -> set[_Operand]:
        """Return the matmuls and convolutions whose weight is derived from ``leaf`` and has the same size."""
        uses: set[_Operand] = set()
        stack = [(self._leaves.get(id(leaf)), False)]
        seen: set[Any] = set()
        while stack:
            producer, transposed = stack.pop()
            for node, index in self._users[producer]:
                kind = _kind(node)
                if kind in _MATMULS | _CONVOLUTIONS:
                    # The first factor is the activation, for example the data plus a position table, so skip it.
                    if index != _BIAS_INPUT.get(kind) and (transposed or index > _ACTIVATION_INPUT.get(kind, 0)):
                        uses.add(_Operand(node, index, transposed))
                elif node in seen or kind in _LOOKUPS or _output_numel(node) != leaf.numel():
                    continue
                elif all(self._is_weight(other, leaf) for other, _ in node.next_functions if other is not producer):
                    seen.add(node)
                    stack.append((node, transposed != (kind in ("T", "Mt"))))
        return uses

    def _is_weight(self, node: Any, leaf: Tensor) -> bool:
        """Return whether an autograd node that is combined with the parameter ``leaf`` is not an activation.

        Constants, tensors smaller than ``leaf`` and values derived only from parameters qualify.
        """
        if node is None or getattr(node, "variable", None) is not None or _output_numel(node) < leaf.numel():
            return True
        if _kind(node) in _LOOKUPS or (
            _kind(node) in _MATMULS and None in [source for source, _ in node.next_functions]
        ):
            return False
        return all(self._is_weight(producer, leaf) for producer, _ in node.next_functions)

    def after(self, start: Any) -> Iterator[Any]:
        """Yield the nodes downstream of ``start``, on the way to the loss."""
        stack, seen = [start], {start}
        while stack:
            for node, _ in self._users[stack.pop()]:
                if node not in seen:
                    seen.add(node)
                    yield node
                    stack.append(node)

    def _is_parameter_view(self, node: Any) -> bool:
        """Return whether a node is only a view or concatenation of parameters."""
        if node is None:
            return False
        if getattr(node, "variable", None) is not None:
            return True
        if _kind(node) not in _VIEWS | {"Cat"}:
            return False
        return all(self._is_parameter_view(before) for before, _ in node.next_functions)

    def reads_parameters(self, node: Any) -> bool:
        """Return whether a node's first input depends on any parameter."""
        return bool(node.next_functions) and node.next_functions[0][0] is not None


def _output_numel(node: Any) -> int:
    """Return the number of elements in a node's first output."""
    return math.prod(node._input_metadata[0].shape)


def _kind(node: Any) -> str:
    """Return a node's name without its suffix: ``MmBackward0`` becomes ``Mm``."""
    name: str = node.name()
    return name.rstrip("0123456789").removesuffix("Backward")
