"""FLOP formulas for 1-D to 3-D convolutions, including grouped, depthwise, dilated and transposed ones.

Each output element takes ``(in_channels / groups) x kernel_elements`` multiply-adds, padding included. A transposed
convolution applies its kernel at every input position instead. The input gradient and the weight gradient each cost as
much as the forward pass. ``torch.utils.flop_counter`` is not used because it ignores groups in the weight gradient.
"""

from __future__ import annotations

from functools import partial

from torch import Tensor

from simdist._src.worker.counting.operation import Formula, Operation, first_output, multiply_adds


def _forward(op: Operation, x: str, transposed: bool | None = None) -> float:
    """Return a convolution's forward FLOPs. ``x`` is the name of its input argument.

    If ``transposed`` is None, the operator's own ``transposed`` argument is used.
    """
    is_transposed = op.arguments["transposed"] if transposed is None else transposed
    return _kernel_flops(op.arguments[x] if is_transposed else first_output(op.out), op.arguments["weight"])


def _kernel_flops(positions: Tensor, weight: Tensor) -> float:
    """Return the FLOPs of applying one filter of ``weight`` per element of ``positions`` [batch, channels, ...]."""
    return multiply_adds(positions.numel() * (weight.numel() // weight.shape[0]), positions)


def _backward(op: Operation) -> float:
    """Return the FLOPs of a convolution's requested input and weight gradients. The bias gradient counts as zero."""
    given = op.arguments
    positions = given["input"] if given["transposed"] else given["grad_output"]
    num_grads: int = sum(given["output_mask"][:2])
    return num_grads * _kernel_flops(positions, given["weight"])


def _time_batch_channel(op: Operation) -> float:
    """Return the FLOPs of ``conv_tbc``, with input [time, batch, in] and weight [kernel, in, out]."""
    taps, channels, _ = op.arguments["weight"].shape
    return multiply_adds(first_output(op.out).numel() * taps * channels, op.arguments["weight"])


_DIRECT = partial(_forward, x="self", transposed=False)
_TRANSPOSED = partial(_forward, x="self", transposed=True)
_GENERIC = partial(_forward, x="input")

CONVOLUTION_FORMULAS: dict[str, Formula] = {
    **dict.fromkeys(("convolution", "_convolution", "convolution_overrideable"), _GENERIC),
    **dict.fromkeys(("convolution_backward", "convolution_backward_overrideable"), _backward),
    # Backend-specific operators, in case they are called directly.
    **dict.fromkeys(
        (
            "cudnn_convolution",
            "cudnn_convolution_relu",
            "cudnn_convolution_add_relu",
            "miopen_convolution",
            "miopen_convolution_relu",
            "miopen_convolution_add_relu",
            "miopen_depthwise_convolution",
            "mkldnn_convolution",
            "_slow_conv2d_forward",
            "slow_conv3d_forward",
            "slow_conv_dilated2d",
            "slow_conv_dilated3d",
            "_conv_depthwise2d",
            "conv_depthwise3d",
            "thnn_conv2d",
        ),
        _DIRECT,
    ),
    "_nnpack_spatial_convolution": partial(_forward, x="input", transposed=False),
    **dict.fromkeys(
        (
            "cudnn_convolution_transpose",
            "miopen_convolution_transpose",
            "slow_conv_transpose2d",
            "slow_conv_transpose3d",
        ),
        _TRANSPOSED,
    ),
    "conv_tbc": _time_batch_channel,
}
