"""What devices can do: peaks of the makers' data sheets, and rates that others measured; each with its source.

Peaks are dense (not sparse). What nobody is known to have measured is called a guess. docs/costs.md has the table.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from simdist.compute_types import NumberFormat
from simdist.registry import Registry

#: what runs products of a format where a device has no units for it
_NEXT: Mapping[NumberFormat, NumberFormat] = {
    "float8": "bfloat16",
    "bfloat16": "float32",
    "float16": "float32",
    "tf32": "float32",
    "float64": "float32",
}


@dataclass(frozen=True)
class Known:
    """A number that is in no data sheet, and where it is from."""

    value: float
    source: str


@dataclass(frozen=True)
class Device:
    """A preset.

    ``memory_bytes`` is what the data sheet says in decimal gigabytes. The boards have some percent more (80 GB are
    80 GiB), about what driver and libraries take. None: as much as the machine has.

    Attributes:
        peaks: FLOP/s of matrix products by the number format of their factors; ``float32`` is plain IEEE arithmetic.
        memory_bytes_per_second: peak rate of its memory; None: never the bottleneck.
        memory_bytes: its size.
        source: of all these.
        products: share of a peak that large plain products reach, such as those of Newton-Schulz.
        factorisation: FLOP/s of QR, Cholesky and the like in single precision, where columns are not what takes time.
        launch: seconds that each of many small kernels takes at least.
        contention: share of a collective's time that passes lose beside it, where it is as fast as ``links``.
        links: bytes per second that collectives move through a device of a server, each way; None: nothing is known.
    """

    peaks: Mapping[NumberFormat, float]
    memory_bytes_per_second: float | None
    memory_bytes: float | None
    source: str
    products: Known
    factorisation: Known
    launch: Known
    contention: Known
    links: float | None

    def runs(self, format: NumberFormat) -> NumberFormat:
        """Return the format in whose units products of a format run; of "" the fastest with 16 bits or more."""
        if not format:
            return max((one for one in self.peaks if one != "float8"), key=lambda one: self.peaks[one])
        while format not in self.peaks:
            format = _NEXT[format]
        return format

    def peak(self, format: NumberFormat = "") -> float:
        """Return the peak FLOP/s of matrix products whose factors have this format."""
        return self.peaks[self.runs(format)]

    @property
    def summary(self) -> str:
        size = "" if self.memory_bytes is None else f", {self.memory_bytes / 1e9:g} GB"
        rate = "" if self.memory_bytes_per_second is None else f", {self.memory_bytes_per_second / 1e12:g} TB/s"
        best = self.runs("")
        others = ", ".join(f"{name} {peak / 1e12:g}" for name, peak in self.peaks.items() if name != best)
        beside = "" if self.links is None else f" at {self.links / 1e9:g} GB/s"
        return (
            f"{self.peaks[best] / 1e12:g} TFLOP/s in {best}{f' ({others})' if others else ''}{rate}{size}; "
            f"large products reach {self.products.value:.0%}, factorisations {self.factorisation.value / 1e12:g} "
            f"TFLOP/s, a launch takes {self.launch.value * 1e6:g} us; passes lose {self.contention.value:.0%} of the "
            f"time of collectives beside them{beside}. {self.source}"
        )


CUSTOM = "custom"

devices: Registry[Device] = Registry("device")

# -- large products ---------------------------------------------------------------------------------------------------

_NEWTON_SCHULZ = Known(0.676, "five Newton-Schulz steps on 8 H100: marin-community/marin#6493")
#: best shapes of each card (Maximum Achievable Matmul FLOPS: stas00/ml-engineering, compute/accelerator/README.md),
#: times what Newton-Schulz has of an H100's own best, 0.676 / 0.803
_BEST_SHAPES = (
    "guess: what the best shapes reach ({:.1%}, stas00/ml-engineering), less what Newton-Schulz loses on H100"
)


def _products(best: float) -> Known:
    return Known(round(best * 0.676 / 0.803, 2), _BEST_SHAPES.format(best))


_LIKE_H100 = Known(0.68, "guess: as on H100")

# -- factorisations ---------------------------------------------------------------------------------------------------

#: 64 factors of 2048 x 2048 are 183 GFLOP; the card is not named, and taken for an H100
_CHOLESKY = Known(8.2e12, "64 Cholesky factors of 2048 x 2048 in 22.2 ms: pytorch/pytorch#173515")


def _factorisation(float32: float) -> Known:
    """Return an H100's share of the peak of plain float32, 8.2 of 67, for other cards that run cuSOLVER."""
    return Known(float(f"{float32 * 8.2 / 67:.2g}"), "guess: H100's share of the float32 peak")


# -- launches ---------------------------------------------------------------------------------------------------------

_LAUNCH = Known(4e-6, "guess: what cuSOLVER's QR takes a column on H100 (16 x 16 in 60 us: pytorch/pytorch#173788)")

# -- collectives beside passes ----------------------------------------------------------------------------------------

#: What NCCL reckons with between the GPUs of a server: NVLink, or PCIe 4 (v2.30.7, src/graph/topo.h)
_B200_LINKS, _HOPPER_LINKS, _A100_LINKS, _V100_LINKS, _PCIE = 18 * 40.1e9, 18 * 20.6e9, 12 * 20e9, 6 * 20e9, 24e9

#: With communication hidden, steps of GPT and Llama on 4 A100, H100, MI250 or MI210 took 1.189 times as long as their
#: passes alone, and without overlap 1.102 times as long as that: 0.19 of 0.31 was lost
_NVLINK = Known(0.6, "guess: as whole steps on 4 GPUs lost on average (arXiv 2507.03114)")

#: two multiprocessors of some 130 (NVIDIA/nccl#689), and three times the rate of PCIe from the memory (#1428)
_NO_NVLINK = Known(0.1, "guess: the share of multiprocessors and memory that NCCL takes at the rate of PCIe")


#: H100 and H200 SXM differ in memory only
_HOPPER: Mapping[NumberFormat, float] = {
    "float8": 1979e12,
    "bfloat16": 989e12,
    "float16": 989e12,
    "tf32": 494.5e12,
    "float32": 67e12,
    "float64": 67e12,
}

for _name, _device in {
    "b200": Device(
        {
            "float8": 4500e12,
            "bfloat16": 2250e12,
            "float16": 2250e12,
            "tf32": 1125e12,
            "float32": 75e12,
            "float64": 37e12,
        },
        8e12,
        180e9,
        "NVIDIA HGX B200 data sheet, HBM3e",
        _products(0.776),
        _factorisation(75e12),
        _LAUNCH,
        _NVLINK,
        _B200_LINKS,
    ),
    "h200": Device(
        _HOPPER,
        4.8e12,
        141e9,
        "NVIDIA H200 SXM data sheet, HBM3e",
        _LIKE_H100,
        _factorisation(67e12),
        _LAUNCH,
        _NVLINK,
        _HOPPER_LINKS,
    ),
    "h100": Device(
        _HOPPER,
        3.35e12,
        80e9,
        "NVIDIA H100 SXM data sheet, HBM3",
        _NEWTON_SCHULZ,
        _CHOLESKY,
        _LAUNCH,
        _NVLINK,
        _HOPPER_LINKS,
    ),
    "a100": Device(
        {"bfloat16": 312e12, "float16": 312e12, "tf32": 156e12, "float32": 19.5e12, "float64": 19.5e12},
        2.039e12,
        80e9,
        "NVIDIA A100 80GB SXM data sheet, HBM2e",
        _products(0.869),
        _factorisation(19.5e12),
        _LAUNCH,
        _NVLINK,
        _A100_LINKS,
    ),
    "mi300x": Device(
        {
            "float8": 2614.9e12,
            "bfloat16": 1307.4e12,
            "float16": 1307.4e12,
            "tf32": 653.7e12,
            "float32": 163.4e12,
            "float64": 163.4e12,
        },
        5.3e12,
        192e9,
        "AMD Instinct MI300X data sheet, HBM3",
        _products(0.514),
        Known(2.4e11, "QR of 2048 x 2048 in 94 ms: pytorch/pytorch#151066"),
        _LAUNCH,
        Known(0.79, "what large products and collectives lost of the time that could be hidden: arXiv 2412.14335"),
        7 * 48e9,  # ROCm/rccl#1210
    ),
    "l40s": Device(
        {
            "float8": 733e12,
            "bfloat16": 362.05e12,
            "float16": 362.05e12,
            "tf32": 183e12,
            "float32": 91.6e12,
            "float64": 1.43e12,
        },
        864e9,
        48e9,
        "NVIDIA L40S data sheet, GDDR6; float64: 1/64 of float32",
        _LIKE_H100,
        _factorisation(91.6e12),
        _LAUNCH,
        _NO_NVLINK,
        _PCIE,
    ),
    "a40": Device(
        {"bfloat16": 149.7e12, "float16": 149.7e12, "tf32": 74.8e12, "float32": 37.4e12, "float64": 0.584e12},
        696e9,
        48e9,
        "NVIDIA A40 data sheet, GDDR6; float64: 1/64 of float32",
        _LIKE_H100,
        _factorisation(37.4e12),
        _LAUNCH,
        _NO_NVLINK,
        _PCIE,
    ),
    "rtx4090": Device(
        {
            "float8": 330.3e12,
            "bfloat16": 165.2e12,
            "float16": 165.2e12,
            "tf32": 82.6e12,
            "float32": 82.6e12,
            "float64": 1.29e12,
        },
        1.008e12,
        24e9,
        "NVIDIA Ada GPU architecture white paper, with float32 accumulate, GDDR6X",
        _LIKE_H100,
        _factorisation(82.6e12),
        _LAUNCH,
        _NO_NVLINK,
        _PCIE,
    ),
    "v100": Device(
        {"float16": 125e12, "float32": 15.7e12, "float64": 7.8e12},
        900e9,
        32e9,
        "NVIDIA V100 SXM2 data sheet, HBM2; no units for bfloat16, which runs as float32",
        _LIKE_H100,
        _factorisation(15.7e12),
        _LAUNCH,
        _NVLINK,
        _V100_LINKS,
    ),
    "cpu-core": Device(
        {"float32": 96e9},
        12.8e9,
        None,
        "one AVX2 core: 3 GHz x 2 FMA units x 8 lanes x 2 operations; half a channel of DDR4-3200; no units for other "
        "formats, all of which have this one rate",
        Known(0.8, "guess"),
        Known(38e9, "guess: half of what products reach, as torch does on one core of an EPYC (docs/costs.md)"),
        Known(0.0, "it launches nothing"),
        Known(0.0, "nothing was lost in measured steps of DDP over gloo (analysis/fidelity/training)"),
        None,
    ),
}.items():
    devices.register(_name)(_device)
