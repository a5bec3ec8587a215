"""FLOP formulas for fused LSTM, GRU and RNN kernels (oneDNN, cuDNN and MIOpen).

Each time step multiplies the input by ``w_ih`` and the previous hidden state by ``w_hh``, so each weight element takes
one multiply-add per token. A token is one time step of one sequence; packed sequences contain no padding. The weight
gradient and the input gradient each cost the same again, except that the gradient of a constant initial state is
skipped. Gates are elementwise and count as zero. The totals match the unfused layer that PyTorch runs on the meta
device.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from torch import Tensor

from simdist._src.worker.counting.operation import Formula, Operation, multiply_adds


class _Direction(NamedTuple):
    """The weights of one direction of one recurrent layer.

    Attributes:
        first: Number of tokens in the first time step.
        projection: The hidden-state projection of an LSTM with ``proj_size``.
        wants: Four flags for whether a gradient is needed: of ``w_ih``, of ``w_hh``, of the projection, and of at least
            one tensor of this direction.
    """

    first: int
    w_ih: Tensor
    w_hh: Tensor
    projection: Tensor | None = None
    wants: tuple[bool, ...] = (True, True, True, True)

    def forward(self, tokens: int) -> int:
        """Return the number of multiply-adds in the forward pass."""
        weights = [self.w_ih, self.w_hh, *([] if self.projection is None else [self.projection])]
        return tokens * sum(weight.numel() for weight in weights)

    def backward(self, tokens: int, wants_input: bool, wants_state: bool) -> int:
        """Return the number of multiply-adds in the backward pass."""
        steps = tokens if wants_state else tokens - self.first
        total = tokens * self.w_ih.numel() * (wants_input + self.wants[0])
        total += self.w_hh.numel() * (tokens * self.wants[1] + steps)
        if self.projection is not None:
            total += tokens * self.projection.numel() * (1 + self.wants[2])
        return total


def _layer(op: Operation, w_ih: str, w_hh: str) -> tuple[int, _Direction]:
    """Return the token count and weights of a oneDNN call, which covers one direction of one layer."""
    given = op.arguments
    x, state = given["input"], given["hx_"]
    # Autograd's input order: input, four weights, hidden state, cell state.
    wants = (op.is_grad_needed(1), op.is_grad_needed(2), False)
    sequences = state.numel() // given["hidden_size"]
    return x.numel() // x.shape[-1], _Direction(sequences, given[w_ih], given[w_hh], wants=wants)


def _layer_forward(op: Operation) -> float:
    tokens, direction = _layer(op, "weight0", "weight1")
    return multiply_adds(direction.forward(tokens), op.arguments["input"])


def _layer_backward(op: Operation) -> float:
    # The backward schema numbers the weights from 1.
    tokens, direction = _layer(op, "weight1", "weight2")
    return multiply_adds(direction.backward(tokens, op.is_grad_needed(0), op.is_grad_needed(5)), op.arguments["input"])


def _layers(op: Operation) -> tuple[int, list[list[_Direction]]]:
    """Return the token count and each layer's directions for a cuDNN or MIOpen call, which covers all layers."""
    given = op.arguments
    x, weights = given["input"], list(given["weight"])
    directions = 2 if given["bidirectional"] else 1
    per_direction = len(weights) // (given["num_layers"] * directions)
    sizes: Any = given.get("batch_sizes") or [given["hx"].shape[1]]
    wants_weights = op.arguments["output_mask"][3] if "output_mask" in given else True
    layers: list[list[_Direction]] = []
    for start in range(0, len(weights), per_direction):
        tensors = weights[start : start + per_direction]
        # Order: w_ih, w_hh, two optional biases, optional projection.
        projection = tensors[-1] if per_direction in (3, 5) else None
        wants = [wants_weights and op.is_grad_needed(1 + start + index) for index in range(per_direction)]
        is_reverse = start // per_direction % directions == 1
        if not is_reverse:
            layers.append([])
        first = sizes[-1] if is_reverse else sizes[0]
        flags = wants[0], wants[1], wants[-1], any(wants)
        layers[-1].append(_Direction(first, tensors[0], tensors[1], projection, flags))
    return x.numel() // x.shape[-1], layers


def _network_forward(op: Operation) -> float:
    tokens, layers = _layers(op)
    return multiply_adds(
        sum(direction.forward(tokens) for layer in layers for direction in layer), op.arguments["input"]
    )


def _network_backward(op: Operation) -> float:
    tokens, layers = _layers(op)
    wants_input, wants_state, *_ = op.arguments["output_mask"]
    wants_state = wants_state and op.is_grad_needed(1 + len(op.arguments["weight"]))
    reached = wants_input and op.is_grad_needed(0)
    total = 0
    for layer in layers:
        inner = reached or wants_state or any(direction.wants[3] for direction in layer)
        if inner:
            total += sum(direction.backward(tokens, reached, wants_state) for direction in layer)
        reached = inner
    return multiply_adds(total, op.arguments["input"])


RECURRENT_FORMULAS: dict[str, Formula] = {
    "mkldnn_rnn_layer": _layer_forward,
    "mkldnn_rnn_layer_backward": _layer_backward,
    **dict.fromkeys(("_cudnn_rnn", "miopen_rnn"), _network_forward),
    **dict.fromkeys(("_cudnn_rnn_backward", "miopen_rnn_backward"), _network_backward),
}
