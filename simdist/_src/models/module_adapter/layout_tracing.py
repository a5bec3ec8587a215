"""Tracing of a weight's inputs, outputs and fused parts through the autograd graph of a forward pass.

A matmul contracts a weight's inputs, and the module separates fused matrices by slicing the matmul's result. Views and
transposes lie in between, so a dimension is followed by its *stride*: the row-major distance between two neighbors
along it. A reshape keeps that distance. Only shapes are read, so the meta device gives the same result.

``optimizer.scale``, the normalization of NorMuon, Dion3 and SWAN, and the selection of Dion2 and Dion3 follow the
outputs. FSDP shards the stored rows, so Dion's ``left_side``, MuonBP's blocks and FRUGAL's columns follow the stored
dimensions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate, pairwise
from math import prod
from typing import Any, NamedTuple, TypeAlias

from simdist._src.worker.program.weight_layout import Fusion

#: Autograd node names, without the suffix ``Backward0``.
_BIASED_PRODUCTS = frozenset({"Addmm", "Baddbmm", "Addbmm", "Addmv"})
PRODUCTS = _BIASED_PRODUCTS | {"Mm", "Bmm", "Mv", "GroupedMm", "ScaledMm"}
MATMULS = PRODUCTS | {"Linear", "MkldnnLinear", "Trilinear", "MkldnnRnnLayer", "CudnnRnn", "MiopenRnn"}
CONVOLUTIONS = frozenset(
    {"Convolution", "SlowConv2D", "SlowConv3D", "MkldnnConvolution", "CudnnConvolution", "ConvDepthwise2D"}
)
#: Input index of the additive term (bias) of each node type, and of the left factor where that is not input 0.
BIAS_INPUT = {**dict.fromkeys(_BIASED_PRODUCTS, 0), **dict.fromkeys(CONVOLUTIONS, 2), "Linear": 2}
LEFT_INPUT = dict.fromkeys(_BIASED_PRODUCTS, 1)


class Edge(NamedTuple):
    """A tensor in an autograd graph, given by the ``node`` that consumes it and its ``place`` among the inputs."""

    node: Any
    place: int

    @property
    def shape(self) -> tuple[int, ...]:
        """The tensor's shape. An empty dimension, such as the tokens of an idle expert, counts as one element."""
        producer, output = self.node.next_functions[self.place]
        return tuple(max(1, size) for size in producer._input_metadata[output].shape)


#: Consecutive edges: each one's node produces the tensor of the next.
Path: TypeAlias = tuple[Edge, ...]


def get_kind(node: Any) -> str:
    """Return a node's name without its suffix: ``MmBackward0`` becomes ``Mm``."""
    name: str = node.name()
    return name.rstrip("0123456789").removesuffix("Backward")


class _Dims(NamedTuple):
    """A weight operand's dimensions of inputs and outputs, and that of the outputs in the result."""

    inputs: int
    outputs: int
    result: int


def _read_dims(operand: Edge) -> _Dims:
    kind = get_kind(operand.node)
    if kind in CONVOLUTIONS:
        return _Dims(0, 1, 1) if getattr(operand.node, "_saved_transposed", False) else _Dims(1, 0, 1)
    if kind not in PRODUCTS:
        return _Dims(-1, -2, -1)
    if operand.place > LEFT_INPUT.get(kind, 0):
        return _Dims(-2, -1, -1)
    return _Dims(-1, -2, -1 if kind in ("Mv", "Addmv") else -2)


def trace_matrices(path: Path) -> tuple[bool, bool | None]:
    """Return a weight's ``stacked`` and ``inputs_first``, given its ``path`` to a matmul or convolution."""
    shape = path[0].shape
    dims = _read_dims(path[-1])
    inputs, outputs = (_trace_dim(path, dim) for dim in (dims.inputs, dims.outputs))
    found = {inputs, outputs} - {None}
    is_kernel = get_kind(path[-1].node) in CONVOLUTIONS
    stacked = len(shape) > 2 and not is_kernel
    first = len(shape) - 2 if stacked else 0
    if not found:
        return stacked, False if is_kernel or min(shape[-2:]) == 1 else None
    if any(dim is not None and dim < first for dim in found):
        # An einsum weight such as (inputs, heads, head size) is one matrix.
        if sorted(path[-1].shape[-2:]) != sorted([shape[0], prod(shape[1:])]) or 0 not in found:
            return stacked, None
        stacked, first = False, 0
    return stacked, outputs != first if inputs is None else inputs == first


def _trace_dim(path: Path, dim: int) -> int | None:
    """Return the dimension of the path's first tensor that becomes ``dim`` of its last, or None if there is none."""
    stride = _trace_stride(path, dim)
    return None if stride is None else _locate(stride, path[0].shape)[0]


def _trace_stride(path: Path, dim: int) -> int | None:
    """Return the stride that dimension ``dim`` of the path's last tensor has in its first, or None if it has none."""
    after = path[-1].shape
    if not -len(after) <= dim < len(after) or after[dim] == 1:
        return None
    stride = prod(after[dim % len(after) + 1 :])
    for edge in reversed(path[:-1]):
        before = edge.shape
        if (sources := _map_dims(edge, after)) is not None:
            own, step = _locate(stride, after)
            source = sources[own]
            if source is None or step >= before[source]:
                return None
            stride = step * prod(before[source + 1 :])
        after = before
    return stride


def _locate(stride: int, shape: Sequence[int]) -> tuple[int, int]:
    """Return the dimension of ``shape`` along which ``stride`` moves, and by how many indices."""
    dim = next(dim for dim in range(len(shape)) if prod(shape[dim + 1 :]) <= stride)
    return dim, stride // prod(shape[dim + 1 :])


def _map_dims(edge: Edge, result: Sequence[int]) -> Sequence[int | None] | None:
    """Return the dimension of a node's input behind each of its ``result``, or None if elements keep their order."""
    node, kind, count = edge.node, get_kind(edge.node), len(edge.shape)
    dims: list[int | None] = list(range(count))
    if kind == "Permute":
        return [_to_signed(dim) % count for dim in node._saved_dims]
    if kind in ("T", "Mt", "Transpose"):
        swapped = (node._saved_dim0, node._saved_dim1) if kind == "Transpose" else (-1, -2)
        one, other = (_to_signed(dim) % count for dim in swapped)
        dims[one], dims[other] = other, one
    elif kind in ("Select", "Unbind"):
        del dims[_to_signed(node._saved_dim)]
    elif kind == "Stack":
        dims.insert(_to_signed(node._saved_dim) % len(result), None)
    elif kind in ("AsStrided", "Diagonal") or (kind in PRODUCTS and count != len(result)):
        return [None] * len(result)
    elif kind in PRODUCTS:
        dims[_read_dims(edge).inputs] = None
    elif prod(edge.shape) == prod(result):
        return None
    else:  # broadcasting, slicing or concatenation
        return [dim if dim >= 0 else None for dim in range(count - len(result), count)]
    return dims


def _to_signed(value: int) -> int:
    """Return an integer that an autograd node has saved, which it reports as unsigned."""
    return value - 2**64 if value >= 2**63 else value


def trace_fusion(path: Path, users: Mapping[Any, Sequence[Edge]], length: int) -> Fusion | None:
    """Return the parts into which a module slices the ``length`` outputs of a weight, or None if it uses them whole.

    Args:
        path: The weight's path to its matmul or convolution.
        users: The consumers of each node's results.
    """
    dims = _read_dims(path[-1])
    if get_kind(path[-1].node) not in PRODUCTS | CONVOLUTIONS or path[-1].shape[dims.outputs] != length:
        return None
    pending: list[Path] = [(edge,) for edge in users[path[-1].node]]
    seen = set()
    #: The indices that the slices take, by the outputs per index and the number of indices.
    cuts: dict[tuple[int, int], list[range | None]] = {}
    while pending:
        route = pending.pop()
        node, result = route[-1].node, route[0].shape
        inner = prod(result[dims.result % len(result) + 1 :])
        if (cut := _read_cut(route[-1])) is not None:
            dim, taken = cut
            if 0 < (block := (_trace_stride(route, dim) or 0) // inner) < length:
                cuts.setdefault((block, route[-1].shape[dim]), []).extend(taken)
                continue
        if _mixes_features(route[-1]) or not users[node]:
            return None
        if node not in seen:
            seen.add(node)
            pending += [(*route, edge) for edge in users[node]]
    if len(cuts) != 1:
        return None
    [((block, count), slices)] = cuts.items()
    sizes = _join_slices(slices, count)
    if not sizes or length % (block * count):
        return None
    return Fusion(tuple(block * size for size in sizes), length // (block * sum(sizes)))


def _mixes_features(edge: Edge) -> bool:
    kind = get_kind(edge.node)
    return kind in MATMULS or (kind in CONVOLUTIONS and getattr(edge.node, "_saved_groups", 1) != edge.shape[1])


def _read_cut(edge: Edge) -> tuple[int, Sequence[range | None]] | None:
    """Return the dimension that a node slices and the indices of each result, or None for other nodes.

    One index that is given as a tensor is None, because its value may be unknown.
    """
    node, kind, shape = edge.node, get_kind(edge.node), edge.shape
    results = [tuple(metadata.shape) for metadata in node._input_metadata]
    if kind == "Index" and len(results[0]) == len(shape):
        changed = [dim for dim, size in enumerate(results[0]) if size != shape[dim]]
        return (changed[0], [None]) if [results[0][dim] for dim in changed] == [1] else None
    if kind not in ("Slice", "Select", "Split", "SplitWithSizes", "UnsafeSplit", "Unbind", "Glu"):
        return None
    dim = _to_signed(node._saved_dim)
    indices = range(shape[dim])
    if kind == "Slice":
        start, end = (None if x is None else _to_signed(x) for x in (node._saved_start, node._saved_end))
        taken = indices[start : end : node._saved_step]
        return None if taken == indices else (dim, [taken])
    if kind == "Select":
        index = indices[_to_signed(node._saved_index)]
        return dim, [range(index, index + 1)]
    sizes = [1 if kind == "Unbind" else shape[dim] for shape in results] * (2 if kind == "Glu" else 1)
    return dim, [range(*bounds) for bounds in pairwise(accumulate(sizes, initial=0))]


def _join_slices(slices: Sequence[range | None], count: int) -> list[int]:
    """Return the repeating sizes into which ``slices`` divide ``count`` indices, or nothing if there are none."""
    known = [part for part in slices if part]
    if (step := max((part.step for part in known), default=1)) > 1:
        alternates = count % step == 0 and set(known) == {range(start, count, step) for start in range(step)}
        return [1] * step if alternates else []
    bounds = {0, count}.union(*((part.start, part.stop) for part in known))
    if None in slices:
        others = set(range(count)).difference(*known)
        if len(others) != slices.count(None):
            return []
        bounds |= others
    return [end - start for start, end in pairwise(sorted(bounds))]
