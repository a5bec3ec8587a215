"""Device presets: peak rates from vendor data sheets and published measurements, each with its source.

Peaks are for dense, not sparse, arithmetic. Values without a known measurement are labeled as guesses. See
docs/costs.md for a table.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace

from simdist._src.base.compute_types import MatmulDtype
from simdist._src.base.settings.registry import Registry
from simdist._src.clock.communication.algorithms.nccl import DEFAULT_GPU
from simdist._src.clock.communication.algorithms.nccl_model import Gpu
from simdist._src.clock.timing.compute.eager_costs import EagerCosts

#: Safety margin: published FSDP2 runs reserved up to this multiple of the estimate (pytorch/torchtitan#165: 28.9 GiB).
SAFETY_MARGIN = 1.16
#: Bytes per second that NCCL assumes for 16 lanes of PCIe 4 (v2.30.7, src/graph/topo.h). Each generation doubles it.
PCIE = 24e9

#: Fallback dtype for matmuls if a device has no hardware support for a dtype.
_FALLBACK_DTYPES: Mapping[MatmulDtype, MatmulDtype] = {
    "float8": "bfloat16",
    "bfloat16": "float32",
    "float16": "float32",
    "tf32": "float32",
    "float64": "float32",
}


@dataclass(frozen=True)
class SourcedValue:
    """A value that is not in any data sheet, together with its source."""

    value: float
    source: str


@dataclass(frozen=True)
class KernelRates:
    """The speed of a GPU's matmul and attention kernels, timed on their own.

    A matmul takes ``call_seconds + flops / (matmul x peak) + traffic x bytes / bandwidth``, where the bytes are those
    of its three operands. Attention takes the same with ``attention`` in place of ``matmul``.

    Attributes:
        portable_attention: The share of the peak that attention reaches without kernels for this GPU's architecture,
            or None if all software is assumed to have them.
        sustained: The speed of kernels during training, which is less if the GPU reaches its power limit. It is
            relative to an A100, and was fitted together with the constants of the software.
        is_guess: Whether no measurement on this chip supports these rates.
    """

    matmul: float
    attention: float
    portable_attention: float | None
    traffic: float
    call_seconds: float
    sustained: float
    source: str
    is_guess: bool = False


@dataclass(frozen=True)
class Chip:
    """What a GPU's driver reports about it. The defaults are an A100's.

    Attributes:
        name: the driver's name, by which scripts look up peak FLOP/s; empty for a GPU that is no preset.
        capability: the compute capability, as (major, minor).
        threads: the most threads on one multiprocessor.
    """

    name: str = ""
    capability: tuple[int, int] = (8, 0)
    multiprocessors: int = 108
    threads: int = 2048
    warp_size: int = 32


@dataclass(frozen=True)
class DeviceSpec:
    """Performance characteristics of a compute device.

    ``memory_bytes`` is the data sheet's figure in decimal gigabytes. Real boards have a few percent more ("80 GB" is 80
    GiB), which is about what the driver and libraries use.

    Attributes:
        peaks: peak matmul FLOP/s by operand dtype; ``float32`` is plain IEEE arithmetic.
        memory_bytes_per_second: peak memory bandwidth, or None if memory is never the bottleneck.
        memory_bytes: memory size, or None if it depends on the host machine.
        source: citation for the peaks, memory bandwidth and memory size.
        matmul_efficiency: fraction of the peak that large matmuls reach, such as those of Newton-Schulz.
        factorization_rate: float32 FLOP/s of QR, Cholesky and similar factorizations when per-column overhead is
            negligible.
        launch: minimum seconds per kernel in a sequence of small kernels.
        contention: fraction of a collective's duration that overlapping forward and backward passes lose if the
            collective runs at the rate ``links``.
        links: bytes per second per direction that collectives move through one device of a server, or None if unknown.
        nccl: the kind of server, which decides NCCL's algorithms, protocols and channels.
        kernels: the rates by which passes are timed, or None if they run at ``compute.mfu``.
        host_link: bytes per second of a copy between the device's memory and its host's.
        eager: the cost of unfused operators outside the passes, or None if those are timed as fused kernels.
    """

    peaks: Mapping[MatmulDtype, float]
    memory_bytes_per_second: float | None
    memory_bytes: float | None
    source: str
    matmul_efficiency: SourcedValue
    factorization_rate: SourcedValue
    launch: SourcedValue
    contention: SourcedValue
    links: float | None
    nccl: Gpu = DEFAULT_GPU
    chip: Chip = Chip()
    kernels: KernelRates | None = None
    host_link: float = PCIE
    eager: EagerCosts | None = None

    def matmul_dtype(self, format: MatmulDtype) -> MatmulDtype:
        """Return the dtype in which this device runs matmuls requested in ``format``.

        An unsupported dtype falls back to a supported one, and ``""`` selects the fastest with at least 16 bits.
        """
        if not format:
            return max((dtype for dtype in self.peaks if dtype != "float8"), key=lambda dtype: self.peaks[dtype])
        while format not in self.peaks:
            format = _FALLBACK_DTYPES[format]
        return format

    def peak(self, format: MatmulDtype = "") -> float:
        """Return the peak matmul FLOP/s for operands of dtype ``format``."""
        return self.peaks[self.matmul_dtype(format)]

    @property
    def summary(self) -> str:
        size = "" if self.memory_bytes is None else f", {self.memory_bytes / 1e9:g} GB"
        rate = "" if self.memory_bytes_per_second is None else f", {self.memory_bytes_per_second / 1e12:g} TB/s"
        best = self.matmul_dtype("")
        others = ", ".join(f"{name} {peak / 1e12:g}" for name, peak in self.peaks.items() if name != best)
        link_rate = "" if self.links is None else f" at {self.links / 1e9:g} GB/s"
        return (
            f"{self.peaks[best] / 1e12:g} TFLOP/s in {best}{f' ({others})' if others else ''}{rate}{size}; "
            f"large matmuls reach {self.matmul_efficiency.value:.0%}, factorizations "
            f"{self.factorization_rate.value / 1e12:g} "
            f"TFLOP/s, a kernel launch takes {self.launch.value * 1e6:g} us; passes lose {self.contention.value:.0%} "
            f"of the duration of overlapping collectives{link_rate}. {self.source}"
        )


CUSTOM = "custom"
#: A GPU that is given by its data sheet.
CUSTOM_GPU = "custom-gpu"

devices: Registry[DeviceSpec] = Registry("device")

# -- large matmuls ----------------------------------------------------------------------------------------------------

_NEWTON_SCHULZ = SourcedValue(0.676, "five Newton-Schulz steps on 8 H100: marin-community/marin#6493")
#: Each GPU's efficiency on its best shapes (Maximum Achievable Matmul FLOPS: stas00/ml-engineering,
#: compute/accelerator/README.md), scaled by the H100's ratio of Newton-Schulz to best-shape efficiency, 0.676 / 0.803.
_BEST_SHAPES = "guess: best-shape efficiency ({:.1%}, stas00/ml-engineering), scaled by the Newton-Schulz ratio on H100"


def _estimate_matmul_efficiency(best: float) -> SourcedValue:
    return SourcedValue(round(best * 0.676 / 0.803, 2), _BEST_SHAPES.format(best))


_LIKE_H100 = SourcedValue(0.68, "guess: as on H100")

# -- matmuls and attention of the passes ------------------------------------------------------------------------------

_KERNEL_TIMINGS = "fitted to bfloat16 timings in ai-dynamo/aiconfigurator at 095f58a51c4c"
_A100_KERNELS = KernelRates(0.90, 0.48, 0.48, 1.1, 4.7e-6, 1.0, _KERNEL_TIMINGS)
#: FlashAttention-2 reaches 35 % of this GPU's peak (Shah et al., arXiv 2407.08608).
_H100_KERNELS = KernelRates(1.0, 0.67, 0.35, 0.72, 3.1e-6, 0.76, _KERNEL_TIMINGS)
_B200_KERNELS = KernelRates(0.89, 0.53, None, 0.93, 2.7e-6, 0.63, _KERNEL_TIMINGS)
_KERNELS_LIKE_A100 = replace(_A100_KERNELS, source="guess: as on A100", is_guess=True)
_L40S_KERNELS = replace(_A100_KERNELS, sustained=0.64, source="as on A100, scaled to published training runs")
#: With a float32 accumulator, these tensor cores run at half rate, so that all else in a kernel matters half as much.
_GEFORCE_KERNELS = KernelRates(
    0.95, 0.65, 0.65, 1.1, 4.7e-6, 1.35, "derived from A100, scaled to published training runs"
)
_KERNELS_LIKE_RTX4090 = replace(_GEFORCE_KERNELS, source="guess: as on RTX 4090", is_guess=True)
#: Scaled by the ratio of the two GPUs' efficiencies on their best shapes, 0.514 / 0.803.
_MI300X_KERNELS = replace(
    _H100_KERNELS,
    matmul=0.64,
    attention=0.43,
    portable_attention=0.22,
    sustained=1.0,
    source="guess: scaled from H100",
    is_guess=True,
)

# -- factorizations ---------------------------------------------------------------------------------------------------

#: 64 factorizations of 2048 x 2048 are 183 GFLOP. The source does not name the GPU; an H100 is assumed.
_CHOLESKY = SourcedValue(8.2e12, "64 Cholesky factors of 2048 x 2048 in 22.2 ms: pytorch/pytorch#173515")


def _estimate_factorization_rate(float32: float) -> SourcedValue:
    """Estimate a GPU's cuSOLVER FLOP/s from its float32 peak, assuming an H100's ratio (8.2 of 67 TFLOP/s)."""
    return SourcedValue(float(f"{float32 * 8.2 / 67:.2g}"), "guess: the same fraction of the float32 peak as on H100")


# -- launches ---------------------------------------------------------------------------------------------------------

_LAUNCH = SourcedValue(
    4e-6, "guess: time per column of cuSOLVER's QR on H100 (16 x 16 in 60 us: pytorch/pytorch#173788)"
)

# -- contention between collectives and passes ------------------------------------------------------------------------

#: Bandwidth that NCCL assumes between the GPUs of a server with NVLink (v2.30.7, src/graph/topo.h).
_B200_LINKS = 18 * 40.1e9
_HOPPER_LINKS = 18 * 20.6e9
_A100_LINKS = 12 * 20e9
_V100_LINKS = 6 * 20e9
#: With overlap, GPT and Llama steps on 4 A100, H100, MI250 or MI210 GPUs took 1.189 times as long as their passes
#: alone, and 1.102 times longer again without overlap. So 0.19 of the 0.31 spent on communication was not hidden.
_NVLINK = SourcedValue(0.6, "guess: average loss of full training steps on 4 GPUs (arXiv 2507.03114)")

#: NCCL uses 2 of about 130 multiprocessors (NVIDIA/nccl#689) and memory bandwidth of three times the PCIe rate
#: (NVIDIA/nccl#1428).
_NO_NVLINK = SourcedValue(0.1, "guess: fraction of multiprocessors and memory bandwidth that NCCL uses at PCIe rates")


def _list_peaks(
    half: float, tf32: float, float32: float, float64: float, float8: float | None = None
) -> dict[MatmulDtype, float]:
    peaks: dict[MatmulDtype, float] = {"float8": float8} if float8 else {}
    return {**peaks, "bfloat16": half, "float16": half, "tf32": tf32, "float32": float32, "float64": float64}


def describe_pcie_gpu(
    peaks: Mapping[MatmulDtype, float],
    bandwidth: float | None,
    memory: float | None,
    source: str,
    chip: Chip,
    kernels: KernelRates = _KERNELS_LIKE_A100,
    bus: float = PCIE,
) -> DeviceSpec:
    """Return a GPU without NVLink from its data sheet, given its memory's bytes per second and bytes."""
    rate = _estimate_factorization_rate(peaks["float32"])
    return DeviceSpec(
        peaks, bandwidth, memory, source, _LIKE_H100, rate, _LAUNCH, _NO_NVLINK, bus, "pcie", chip, kernels, bus
    )


#: H100 and H200 SXM differ only in memory.
_HOPPER = _list_peaks(half=989e12, tf32=494.5e12, float32=67e12, float64=67e12, float8=1979e12)

for _name, _device in {
    "b200": DeviceSpec(
        _list_peaks(half=2250e12, tf32=1125e12, float32=75e12, float64=37e12, float8=4500e12),
        8e12,
        180e9,
        "NVIDIA HGX B200 data sheet, HBM3e",
        _estimate_matmul_efficiency(0.776),
        _estimate_factorization_rate(75e12),
        _LAUNCH,
        _NVLINK,
        _B200_LINKS,
        "b200",
        Chip("NVIDIA B200", (10, 0), 148),
        _B200_KERNELS,
        2 * PCIE,
    ),
    "h200": DeviceSpec(
        _HOPPER,
        4.8e12,
        141e9,
        "NVIDIA H200 SXM data sheet, HBM3e",
        _LIKE_H100,
        _estimate_factorization_rate(67e12),
        _LAUNCH,
        _NVLINK,
        _HOPPER_LINKS,
        "h100",
        Chip("NVIDIA H200", (9, 0), 132),
        replace(_H100_KERNELS, source="guess: as on H100"),
        2 * PCIE,
    ),
    "h100": DeviceSpec(
        _HOPPER,
        3.35e12,
        80e9,
        "NVIDIA H100 SXM data sheet, HBM3",
        _NEWTON_SCHULZ,
        _CHOLESKY,
        _LAUNCH,
        _NVLINK,
        _HOPPER_LINKS,
        "h100",
        Chip("NVIDIA H100 80GB HBM3", (9, 0), 132),
        _H100_KERNELS,
        2 * PCIE,
    ),
    "a100": DeviceSpec(
        _list_peaks(half=312e12, tf32=156e12, float32=19.5e12, float64=19.5e12),
        2.039e12,
        80e9,
        "NVIDIA A100 80GB SXM data sheet, HBM2e",
        _estimate_matmul_efficiency(0.869),
        _estimate_factorization_rate(19.5e12),
        _LAUNCH,
        _NVLINK,
        _A100_LINKS,
        "a100",
        Chip("NVIDIA A100-SXM4-80GB"),
        _A100_KERNELS,
    ),
    "mi300x": DeviceSpec(
        _list_peaks(half=1307.4e12, tf32=653.7e12, float32=163.4e12, float64=163.4e12, float8=2614.9e12),
        5.3e12,
        192e9,
        "AMD Instinct MI300X data sheet, HBM3",
        _estimate_matmul_efficiency(0.514),
        SourcedValue(2.4e11, "QR of 2048 x 2048 in 94 ms: pytorch/pytorch#151066"),
        _LAUNCH,
        SourcedValue(0.79, "fraction of hideable time lost when large matmuls overlap collectives: arXiv 2412.14335"),
        7 * 48e9,  # ROCm/rccl#1210
        "a100",  # a guess for RCCL: fast links, but no switch that reduces
        Chip("AMD Instinct MI300X", (9, 4), 304, warp_size=64),
        _MI300X_KERNELS,
        2 * PCIE,
    ),
    "l40s": describe_pcie_gpu(
        _list_peaks(362.05e12, 183e12, 91.6e12, 1.43e12, 733e12),
        864e9,
        48e9,
        "NVIDIA L40S data sheet, GDDR6; float64: 1/64 of float32",
        Chip("NVIDIA L40S", (8, 9), 142, 1536),
        _L40S_KERNELS,
    ),
    "l4": describe_pcie_gpu(
        _list_peaks(121e12, 60e12, 30.3e12, 0.473e12, 242.5e12),
        300e9,
        24e9,
        "NVIDIA L4 data sheet, GDDR6; float64: 1/64 of float32",
        Chip("NVIDIA L4", (8, 9), 58, 1536),
        replace(_L40S_KERNELS, source="guess: as on L40S", is_guess=True),
    ),
    "a40": describe_pcie_gpu(
        _list_peaks(149.7e12, 74.8e12, 37.4e12, 0.584e12),
        696e9,
        48e9,
        "NVIDIA A40 data sheet, GDDR6; float64: 1/64 of float32",
        Chip("NVIDIA A40", (8, 6), 84, 1536),
    ),
    "a6000": describe_pcie_gpu(
        _list_peaks(154.8e12, 77.4e12, 38.7e12, 0.605e12),
        768e9,
        48e9,
        "NVIDIA Ampere GA102 architecture white paper, RTX A6000, GDDR6",
        Chip("NVIDIA RTX A6000", (8, 6), 84, 1536),
    ),
    "rtx5090": describe_pcie_gpu(
        _list_peaks(209.5e12, 104.8e12, 104.8e12, 1.64e12, 419e12),
        1.792e12,
        32e9,
        "NVIDIA RTX Blackwell GPU architecture white paper, with float32 accumulate, GDDR7",
        Chip("NVIDIA GeForce RTX 5090", (12, 0), 170, 1536),
        _KERNELS_LIKE_RTX4090,
        2 * PCIE,
    ),
    "rtx4090": describe_pcie_gpu(
        _list_peaks(165.2e12, 82.6e12, 82.6e12, 1.29e12, 330.3e12),
        1.008e12,
        24e9,
        "NVIDIA Ada GPU architecture white paper, with float32 accumulate, GDDR6X",
        Chip("NVIDIA GeForce RTX 4090", (8, 9), 128, 1536),
        _GEFORCE_KERNELS,
    ),
    "rtx3090": describe_pcie_gpu(
        _list_peaks(71e12, 35.6e12, 35.6e12, 0.556e12),
        936e9,
        24e9,
        "NVIDIA Ampere GA102 architecture white paper, with float32 accumulate, GDDR6X",
        Chip("NVIDIA GeForce RTX 3090", (8, 6), 82, 1536),
        _KERNELS_LIKE_RTX4090,
    ),
    "v100": DeviceSpec(
        {"float16": 125e12, "float32": 15.7e12, "float64": 7.8e12},
        900e9,
        32e9,
        "NVIDIA V100 SXM2 data sheet, HBM2; no bfloat16 support, so it runs as float32",
        _LIKE_H100,
        _estimate_factorization_rate(15.7e12),
        _LAUNCH,
        _NVLINK,
        _V100_LINKS,
        "v100",
        Chip("Tesla V100-SXM2-32GB", (7, 0), 80),
        _KERNELS_LIKE_A100,
        PCIE / 2,
    ),
    "cpu-core": DeviceSpec(
        {"float32": 96e9},
        12.8e9,
        None,
        "one AVX2 core: 3 GHz x 2 FMA units x 8 lanes x 2 operations; half a channel of DDR4-3200; all dtypes run at "
        "the float32 rate",
        SourcedValue(0.8, "guess"),
        SourcedValue(38e9, "guess: half the matmul rate, as torch reaches on one EPYC core (docs/costs.md)"),
        SourcedValue(0.0, "nothing to launch on a CPU"),
        SourcedValue(0.0, "nothing was lost in measured steps of DDP over gloo (analysis/fidelity/training)"),
        None,
        eager=EagerCosts(587e-6, 3.2),
    ),
}.items():
    devices.register(_name)(_device)


def judge_memory(in_use: float, reserved: float, device: float | None, qualifier: str = "") -> str:
    """Return whether a worker fits in a device's memory, given in bytes, as plans and launches state it.

    Args:
        qualifier: Appended to a verdict that more memory in use could overturn.
    """
    if device is None:
        return "size of the device's memory not known"
    if reserved <= device:
        return ("fits" if SAFETY_MARGIN * reserved <= device else "fits with little to spare") + qualifier
    return f"too tight{qualifier}" if in_use <= device else "does not fit"
