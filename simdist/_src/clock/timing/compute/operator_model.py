"""The time of a forward or backward pass on a GPU, by kind of operator.

A pass takes as long as its kernels, or as long as the host needs to launch them if that is more. The rates of matmul
and attention kernels belong to the device (:class:`~simdist._src.clock.timing.compute.device_specs.KernelRates`).
Training is slower than kernels on their own, by factors that belong to the software and were fitted to published runs;
docs/fidelity.md has the errors.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, NamedTuple, TypeAlias, cast

from simdist._src.base.compute_types import MatmulDtype, PassOperators
from simdist._src.clock.communication.descriptors import ComputeOp
from simdist._src.clock.timing.compute.device_specs import DeviceSpec, KernelRates

SoftwareName: TypeAlias = Literal["unknown", "eager", "fused", "megatron"]
AttentionKernel: TypeAlias = Literal["flash1", "flash2", "tuned"]


class Software(NamedTuple):
    """The constants of a kind of training code, from ``python -m analysis.fidelity.gpu_runs --fit``.

    Attributes:
        matmul: Time of its matmuls, relative to the device's kernels.
        attention: The same for fused attention.
        activation_accesses: How often elementwise operators read or write each result of a matmul, in forward.
        weight_accesses: How often each weight is read or written outside of matmuls in a pass, by casts, copies and the
            accumulation of gradients.
        host_seconds: Time that the host takes per matmul, including all other operators that come with it.
        tuned_attention: Whether it has attention kernels for each GPU architecture. This is not fitted.
        fuses_loss: Whether its loss keeps no float32 copies of the logits. This is not fitted.
        split_host_seconds: Replaces ``host_seconds`` under tensor parallelism, where the host also launches collectives
            within every block; None if it is the same.
        compiles: Whether it includes ``torch.compile``. What a launch has seen under it then has
            ``COMPILED_ACCESSES``, and attention at the rate of the device's kernels.
        logit_accesses: Replaces ``activation_accesses`` for the logits, and is counted instead of fitted. A fused loss
            reads them in forward, and reads and writes them in backward. PyTorch's loss on a float32 copy moves 7
            times the bytes of 16-bit logits in forward, and 11 times in backward.
    """

    matmul: float
    attention: float
    activation_accesses: float
    weight_accesses: float
    host_seconds: float
    tuned_attention: bool = False
    fuses_loss: bool = False
    split_host_seconds: float | None = None
    compiles: bool = False
    logit_accesses: float = 1.0


#: ``Software.attention`` of each kernel. ``tuned`` is relative to ``KernelRates.attention``, and the others to
#: ``KernelRates.portable_attention``.
ATTENTION_KERNELS: Mapping[AttentionKernel, float] = {"flash1": 1.69, "flash2": 1.02, "tuned": 0.85}
#: Host time per matmul outside of ``torch.compile``, also in a launched script under any software. It lies between the
#: two measured hosts, which take at most 132 and about 287 us.
EAGER_HOST_SECONDS = 177e-6
_FUSED: dict[str, Any] = {"fuses_loss": True, "compiles": True}
SOFTWARE: Mapping[SoftwareName, Software] = {
    # Fitted to all sources, whatever their software and attention kernel. A plan must fit with PyTorch's own loss.
    "unknown": Software(1.26, 1.28, 2.98, 1.08, 109e-6, split_host_seconds=181e-6, compiles=True),
    # Eager and fused code call the same matmul kernels.
    "eager": Software(
        1.13, ATTENTION_KERNELS["flash2"], 9.07, 2.42, EAGER_HOST_SECONDS, split_host_seconds=287e-6, logit_accesses=6.0
    ),
    "fused": Software(1.13, ATTENTION_KERNELS["flash2"], 2.56, 2.56, 80e-6, split_host_seconds=181e-6, **_FUSED),
    "megatron": Software(1.16, ATTENTION_KERNELS["tuned"], 5.09, 0.71, 80e-6, tuned_attention=True, fuses_loss=True),
}
#: ``activation_accesses`` under ``torch.compile``, which joins the operators between two matmuls into a kernel that
#: reads one's result and writes the other's operand. This is not fitted.
COMPILED_ACCESSES = 2.0
#: Time of the arithmetic of float8 matmuls, relative to that at the same share of the peak as in 16 bits.
FLOAT8_FACTOR = 0.93
#: The share of the shorter of a matmul's arithmetic and memory traffic that the longer does not hide.
EXPOSED_TRAFFIC = 0.39
#: Rate of an optimizer's 16-bit matmuls relative to ``DeviceSpec.matmul_efficiency``, which is that of batched and
#: compiled Newton-Schulz steps. Fitted to the timings in microsoft/dion at de21d36b9cb9, ``qr/benchmark.ipynb``.
NEWTON_SCHULZ_FACTOR = 0.6

#: A block of Llama 3 8B on two sequences of 4,096 tokens.
_TYPICAL_PASS = ComputeOp(4.1e12, operators=PassOperators(5.5e11, 2.8e11, 9.7e8, 3.9e8, 2.2e8, 8))
_ITEM_BYTES: Mapping[str, int] = {"tf32": 4, "float32": 4, "float64": 8}


def get_item_bytes(format: str) -> int:
    """Return the bytes of an operand's elements, given the matmul's dtype. Float8 operands also exist in 16 bits."""
    return _ITEM_BYTES.get(format, 2)


def select_software(
    name: str, rates: KernelRates, table: Mapping[Any, Software] = SOFTWARE, kernel: AttentionKernel | None = None
) -> Software:
    """Return the constants of a kind of software on a GPU, with another attention ``kernel`` if one is given."""
    if rates.portable_attention is None:
        return table[name]._replace(attention=table["megatron"].attention, tuned_attention=True)
    if kernel is None:
        return table[name]
    return table[name]._replace(attention=ATTENTION_KERNELS[kernel], tuned_attention=kernel == "tuned")


@dataclass(frozen=True)
class OperatorModel:
    """Model of the passes of one kind of software on one GPU.

    Attributes:
        memory_bytes_per_second: The bandwidth that elementwise operators reach.
        tf32: Whether float32 matmuls run in TF32.
    """

    device: DeviceSpec
    software: Software
    memory_bytes_per_second: float
    tf32: bool = False
    float8_factor: float = FLOAT8_FACTOR
    exposed_traffic: float = EXPOSED_TRAFFIC
    #: ``Software.attention`` for the GPU's own kernels, which Megatron-LM always calls.
    tuned_attention_factor: float = ATTENTION_KERNELS["tuned"]

    def estimate_seconds(self, op: ComputeOp) -> float:
        """Return the duration of a pass that has ``operators``."""
        assert op.operators is not None
        software = self.software
        compiled = op.operators.compiled_activations if software.compiles else 0.0
        accesses = software.activation_accesses * (op.operators.activations - compiled) + COMPILED_ACCESSES * compiled
        accesses -= (software.activation_accesses - software.logit_accesses) * op.operators.logits
        accesses += software.weight_accesses * op.operators.weights
        elementwise = (accesses * get_item_bytes(op.format) + op.operators.eager_bytes) / self.memory_bytes_per_second
        kernels = self._estimate_matmul_seconds(op) + self._estimate_attention_seconds(op) + elementwise
        eager = op.operators.eager_calls
        return max(kernels, software.host_seconds * (op.operators.calls - eager) + EAGER_HOST_SECONDS * eager)

    def split_tensors(self) -> OperatorModel:
        """Return the model of the same software under tensor parallelism."""
        host_seconds = self.software.split_host_seconds or self.software.host_seconds
        return replace(self, software=self.software._replace(host_seconds=host_seconds))

    def estimate_typical_rate(self) -> float:
        """Return the FLOP/s in the forward pass of a typical block, by which unequal GPUs share a batch."""
        return _TYPICAL_PASS.flops / self.estimate_seconds(_TYPICAL_PASS)

    def _estimate_matmul_seconds(self, op: ComputeOp) -> float:
        operators = op.operators
        rates = self.device.kernels
        assert operators is not None
        assert rates is not None
        assert self.device.memory_bytes_per_second is not None
        dtype = cast("MatmulDtype", op.format)
        arithmetic = max(op.flops - operators.attention_flops, 0.0) / (rates.matmul * self._get_peak(dtype))
        if self.device.matmul_dtype(dtype) == "float8":
            arithmetic *= self.float8_factor
        # This term makes narrow matmuls, and attention over short sequences, less efficient.
        traffic = rates.traffic * operators.operands * get_item_bytes(op.format)
        memory = traffic / self.device.memory_bytes_per_second
        hidden = (1 - self.exposed_traffic) * min(arithmetic, memory)
        matmul = arithmetic + memory - hidden + rates.call_seconds * operators.calls
        sustained = min(rates.sustained, self.software.matmul / rates.matmul)  # no arithmetic exceeds the peak
        return self.software.matmul * (matmul / sustained)

    def _estimate_attention_seconds(self, op: ComputeOp) -> float:
        operators = op.operators
        software = self.software
        rates = self.device.kernels
        assert operators is not None
        assert rates is not None
        peak = self._get_peak("" if op.format == "float8" else cast("MatmulDtype", op.format))

        def time_kernels(flops: float, share: float | None) -> float:
            assert share is not None
            return flops / (share * peak) / rates.sustained

        if software.tuned_attention:
            return software.attention * time_kernels(operators.attention_executed, rates.attention)
        compiled = operators.compiled_attention if software.compiles else 0.0
        others = operators.attention_executed - operators.tuned_attention - compiled
        return (
            software.attention * time_kernels(others, rates.portable_attention)
            + time_kernels(compiled, rates.portable_attention)
            + self.tuned_attention_factor * time_kernels(operators.tuned_attention, rates.attention)
        )

    def _get_peak(self, format: MatmulDtype) -> float:
        return self.device.peak("tf32" if self.tf32 and format == "float32" else format)
