"""Inference of each parameter's optimizer role and layout, for scenarios and for :mod:`simdist.optim`.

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

A weight's first multiplication also shows its inputs, outputs and stacked matrices (:mod:`.layout_tracing`).

Before any forward pass, the same roles are estimated from layer types, shapes and registration order.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.autograd.function import BackwardCFunction

from simdist._src.models.flops.stand_ins import KernelStandIn
from simdist._src.models.module_adapter.layout_tracing import (
    BIAS_INPUT,
    CONVOLUTIONS,
    LEFT_INPUT,
    MATMULS,
    PRODUCTS,
    Edge,
    Path,
    get_kind,
    trace_fusion,
    trace_matrices,
)
from simdist._src.worker.program.weight_layout import Role, WeightLayout

_LOOKUPS = frozenset({"Embedding", "EmbeddingBag", "Index", "IndexSelect", "Gather"})
#: Nodes that only rearrange, copy or cast elements.
_VIEWS = frozenset(
    {
        *("T", "Mt", "Transpose", "Permute", "Movedim", "View", "UnsafeView", "ReshapeAlias", "Alias", "AsStrided"),
        *("Expand", "Unsqueeze", "Squeeze", "Slice", "Select", "Narrow", "Split", "SplitWithSizes", "Unbind"),
        *("Diagonal", "Clone", "Copy", "ToCopy", "Stack", "Repeat"),
    }
)


class _Operand(NamedTuple):
    """One use of a parameter: the path to its consumer, and whether it arrives transposed like a Linear weight."""

    path: Path
    transposed: bool

    @property
    def node(self) -> Any:
        return self.path[-1].node

    @property
    def place(self) -> int:
        return self.path[-1].place


@contextmanager
def unfreeze_parameters(module: nn.Module) -> Iterator[None]:
    """Temporarily set ``requires_grad`` on frozen parameters, so that they appear in the autograd graph."""
    with ExitStack() as restore:
        for x in module.parameters():
            if not x.requires_grad:
                restore.callback(x.requires_grad_, False)
                x.requires_grad_()
        yield


def infer_layouts(
    value: Tensor | Sequence[Tensor] | None,
    leaves: Mapping[str, Tensor],
    module: nn.Module,
    fused: Collection[str] = (),
    traces: bool = True,
) -> dict[str, WeightLayout]:
    """Return each parameter's role and layout, as the autograd graph of ``value`` shows them.

    Args:
        value: The loss or other outputs of a forward pass. If None, the roles are estimated from ``module`` alone.
        leaves: The parameters by name. All must require grad, unless ``value`` is None.
        module: The module. Its layer types decide where the graph is inconclusive, as with custom autograd functions.
        fused: The names of the parameters whose fused parts to trace.
        traces: If False, every matrix is outputs x inputs, and a matmul's weight with more dimensions is a stack.
    """
    if value is None:
        estimated = _estimate_layouts(module)
        return {name: estimated[x] for name, x in leaves.items()}
    graph = _Graph([value] if isinstance(value, Tensor) else value)
    operands = {name: graph.operands(x) for name, x in leaves.items()}
    for name, x in leaves.items():
        if x.ndim > 1 and not any(_multiplies(use) or get_kind(use.node) in _LOOKUPS for use in operands[name]):
            operands[name] |= graph.operands_of_derived(graph.find_node(x))
    multiplied: dict[Any, dict[str, _Operand]] = defaultdict(dict)
    for name, uses in operands.items():
        for operand in uses:
            if leaves[name].ndim > 1 and _multiplies(operand):
                multiplied[operand.node][name] = operand
    layers = dict(module.named_modules())
    layouts = {}
    for name, x in leaves.items():
        layer = layers.get(name.rpartition(".")[0])
        role = _infer_role(name, x, operands[name], multiplied, graph, layer)
        declared = _read_orientation(layer) if x.ndim > 1 else False
        factors = [use for use in operands[name] if x.ndim > 1 and _multiplies(use)]
        if not traces:
            stacked = x.ndim > 2 and any(get_kind(use.node) not in CONVOLUTIONS for use in factors)
            layouts[name] = WeightLayout(role, stacked)
            continue
        if (path := graph.find_multiplication(x, factors)) is not None:
            stacked, traced = trace_matrices(path)
        else:
            stacked = bool(factors) and x.ndim > 2
            traced = _match_outputs(factors, multiplied) if factors else False
        layouts[name] = WeightLayout(role, stacked, traced if declared is None else declared)
        if name in fused and path is not None and (dim := layouts[name].get_output_dim(x.ndim)) is not None:
            layouts[name] = layouts[name]._replace(fusion=trace_fusion(path, graph.users, x.shape[dim]))
    return layouts


def find_used_parameters(outputs: Sequence[Tensor], leaves: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the ``leaves`` that appear in the autograd graph of ``outputs``."""
    graph = _Graph(outputs)
    return {name for name, x in leaves.items() if graph.operands(x)}


def _estimate_layouts(module: nn.Module) -> dict[Tensor, WeightLayout]:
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
    roles: dict[Tensor, WeightLayout] = dict.fromkeys(module.parameters(), WeightLayout("vector"))
    roles |= dict.fromkeys(stacks, WeightLayout("matrix", stacked=True))
    roles |= dict.fromkeys(weights, WeightLayout("matrix"))
    roles |= dict.fromkeys(weights[-1:] if head is None else [head], WeightLayout("head"))
    roles |= dict.fromkeys(embeddings, WeightLayout("embedding"))
    for layer in filter(_read_orientation, module.modules()):
        roles |= {x: roles[x]._replace(inputs_first=x.ndim > 1) for x in layer.parameters(recurse=False)}
    return roles


def _read_orientation(layer: nn.Module | None) -> bool | None:
    """Return whether a layer of PyTorch or transformers stores its inputs first, or None for other layers."""
    if isinstance(layer, nn.modules.conv._ConvNd):
        return layer.transposed
    if isinstance(layer, nn.Linear | nn.Bilinear | nn.RNNBase | nn.RNNCellBase | nn.MultiheadAttention):
        return False
    if isinstance(layer, getattr(sys.modules.get("transformers.pytorch_utils"), "Conv1D", ())):
        return True
    # The kernels of transformers read this attribute of a layer of experts.
    return getattr(layer, "is_transposed", None) if hasattr(layer, "_apply_gate") else None


def _match_outputs(uses: Sequence[_Operand], multiplied: Mapping[Any, Collection[str]]) -> bool | None:
    """Return ``inputs_first`` for the only weight of a custom autograd function, by the width of its result."""
    first = min(uses, key=_order)
    width = first.node._input_metadata[0].shape[-1:]
    shape = first.path[0].shape
    if len(multiplied[first.node]) > 1 or not width or width[0] not in shape[-2:]:
        return None
    return bool(width[0] != shape[-2])


def _order(use: _Operand) -> tuple[int, int]:
    return use.node._sequence_nr(), use.place


def _infer_role(
    name: str,
    leaf: Tensor,
    operands: Collection[_Operand],
    multiplied: Mapping[Any, Mapping[str, _Operand]],
    graph: _Graph,
    layer: nn.Module | None,
) -> Role:
    if leaf.ndim < 2:
        return "vector"
    if any(get_kind(use.node) in _LOOKUPS for use in operands) or isinstance(layer, nn.Embedding | nn.EmbeddingBag):
        return "embedding"
    starts = [operand.node for operand in operands if name in multiplied.get(operand.node, ())]
    if not starts:
        # No known matmul uses the parameter, so decide by layer type. A single row or column is a gain (weight_norm).
        is_weight = isinstance(layer, nn.Linear | nn.modules.conv._ConvNd) and leaf.numel() > max(leaf.shape)
        return "matrix" if is_weight else "vector"
    if all(_is_linear_input(name, multiplied[node]) for node in starts):
        return "embedding"
    first = min(starts, key=lambda node: node._sequence_nr())
    if not any(other != name for node in graph.after(first) for other in multiplied.get(node, ())):
        return "head"
    if all(get_kind(node) in CONVOLUTIONS and not graph.reads_parameters(node) for node in starts):
        return "embedding"
    return "matrix"


def _multiplies(operand: _Operand) -> bool:
    """Return whether the operand is a factor of a matmul or convolution. Custom autograd functions count as such."""
    kind = get_kind(operand.node)
    if isinstance(operand.node, BackwardCFunction):
        return kind != KernelStandIn.__name__  # its parameters are decay rates and biases
    return kind in MATMULS | CONVOLUTIONS and operand.place != BIAS_INPUT.get(kind)


def _is_linear_input(name: str, together: Mapping[str, _Operand]) -> bool:
    """Return whether the parameter is the input of a Linear layer, such as a learned query or latent."""
    operand = together[name]
    return not operand.transposed and any(
        other.transposed and other.place > operand.place for key, other in together.items() if key != name
    )


class _Graph:
    """An autograd graph with forward edges, from each node to its consumers."""

    def __init__(self, outputs: Sequence[Tensor]) -> None:
        self.users: dict[Any, list[Edge]] = defaultdict(list)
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
                    self.users[producer].append(Edge(node, index))
                    stack.append(producer)

    def find_node(self, leaf: Tensor) -> Any:
        """Return a parameter's node, or None if the graph has none."""
        return self._leaves.get(id(leaf))

    def operands(self, leaf: Tensor) -> set[_Operand]:
        """Return the uses of a parameter, following views and concatenations of parameters."""
        uses: set[_Operand] = set()
        stack: list[tuple[Any, Path, bool]] = [(self.find_node(leaf), (), False)]
        seen: set[Any] = set()
        while stack:
            producer, path, transposed = stack.pop()
            for edge in self.users[producer]:
                node, kind = edge.node, get_kind(edge.node)
                if kind not in _VIEWS and not (kind == "Cat" and self._is_parameter_view(node)):
                    uses.add(_Operand((*path, edge), transposed))
                elif node not in seen:
                    seen.add(node)
                    stack.append((node, (*path, edge), transposed != (kind in ("T", "Mt"))))
        return uses

    def operands_of_derived(self, start: Any) -> set[_Operand]:
        """Return the matmuls and convolutions whose weight is derived from the node ``start`` and has the same size."""
        uses: set[_Operand] = set()
        stack: list[tuple[Any, Path, bool]] = [(start, (), False)]
        seen: set[Any] = set()
        while stack:
            producer, path, transposed = stack.pop()
            for edge in self.users[producer]:
                node, kind, numel = edge.node, get_kind(edge.node), _output_numel(start)
                if kind in MATMULS | CONVOLUTIONS:
                    # The first factor is the activation, for example the data plus a position table, so skip it.
                    if edge.place != BIAS_INPUT.get(kind) and (transposed or edge.place > LEFT_INPUT.get(kind, 0)):
                        uses.add(_Operand((*path, edge), transposed))
                elif node in seen or kind in _LOOKUPS or _output_numel(node) != numel:
                    continue
                elif all(self._is_weight(other, numel) for other, _ in node.next_functions if other is not producer):
                    seen.add(node)
                    stack.append((node, (*path, edge), transposed != (kind in ("T", "Mt"))))
        return uses

    def find_multiplication(self, leaf: Tensor, uses: Sequence[_Operand]) -> Path | None:
        """Return a weight's path to the first matmul or convolution that applies it, or None if there is none.

        The path continues through a custom autograd function that transforms the weight, such as a quantizer, and
        through a product of parameters that is itself a weight, such as a merged low-rank adapter.
        """
        known = [use for use in uses if not isinstance(use.node, BackwardCFunction)]
        if uses and not known:
            known = list(self.operands_of_derived(self.find_node(leaf)))
        if not known:
            return None
        first = min(known, key=_order)
        has_data = not all(self._is_parameter_view(x) for x, _ in first.node.next_functions)
        if get_kind(first.node) in PRODUCTS and not has_data and (later := self.operands_of_derived(first.node)):
            return first.path + min(later, key=_order).path
        return first.path

    def _is_weight(self, node: Any, numel: int) -> bool:
        """Return whether an autograd node that is combined with a weight of ``numel`` elements is not an activation.

        Constants, smaller tensors and values derived only from parameters qualify.
        """
        if node is None or getattr(node, "variable", None) is not None or _output_numel(node) < numel:
            return True
        if get_kind(node) in _LOOKUPS or (
            get_kind(node) in MATMULS and None in [source for source, _ in node.next_functions]
        ):
            return False
        return all(self._is_weight(producer, numel) for producer, _ in node.next_functions)

    def after(self, start: Any) -> Iterator[Any]:
        """Yield the nodes downstream of ``start``, on the way to the loss."""
        stack, seen = [start], {start}
        while stack:
            for node, _ in self.users[stack.pop()]:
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
        if get_kind(node) not in _VIEWS | {"Cat"}:
            return False
        return all(self._is_parameter_view(before) for before, _ in node.next_functions)

    def reads_parameters(self, node: Any) -> bool:
        """Return whether a node's first input depends on any parameter."""
        return bool(node.next_functions) and node.next_functions[0][0] is not None


def _output_numel(node: Any) -> int:
    """Return the number of elements in a node's first output."""
    return math.prod(node._input_metadata[0].shape)
