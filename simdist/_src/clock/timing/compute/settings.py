"""Settings for the compute speed of simulated workers.

Device presets are in :mod:`simdist._src.clock.timing.compute.device_specs`. On a GPU, forward and backward passes are
timed by :mod:`simdist._src.clock.timing.compute.operator_model`, unless ``compute.mfu`` gives their share of the peak
FLOP/s.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Annotated, Any, Self, get_args

from pydantic import AfterValidator, BeforeValidator, Field, SerializeAsAny, field_validator, model_validator

from simdist._src.base.compute_types import MATMUL_DTYPES, MatmulDtype
from simdist._src.base.errors import suggest
from simdist._src.base.settings import (
    AbsolutePath,
    Coerced,
    Fraction,
    NonNegativeInt,
    PositiveFloat,
    PositiveFraction,
    PositiveInt,
    Settings,
    resolve_absolute_path,
)
from simdist._src.base.settings.named_config import ComponentKind
from simdist._src.base.settings.units import Bytes, Seconds
from simdist._src.clock.communication.algorithms.nccl_model import Gpu
from simdist._src.clock.timing.compute.codec_profiles import (
    CODEC_ESTIMATED,
    CODEC_FREE,
    CODEC_KEYWORDS,
    load_codec_times,
)
from simdist._src.clock.timing.compute.device_specs import (
    CUSTOM,
    CUSTOM_GPU,
    Chip,
    DeviceSpec,
    SourcedValue,
    describe_pcie_gpu,
    devices,
)
from simdist._src.clock.timing.compute.operator_model import (
    NEWTON_SCHULZ_FACTOR,
    SOFTWARE,
    AttentionKernel,
    OperatorModel,
    SoftwareName,
    select_software,
)
from simdist._src.clock.timing.compute.profiles import read_profile
from simdist._src.clock.timing.compute.stragglers import Stragglers, stragglers

STRAGGLERS = ComponentKind(stragglers, Stragglers, "simdist._src.clock.timing.compute.stragglers")


#: Rate of triangular solves relative to matmuls, which their blocked form is made of; a guess for GPUs.
SOLVE_EFFICIENCY = 0.5
DEFAULT_MFU = 0.4


def complete_speed_settings(given: Mapping[str, Any], prefix: str = "", software: str | None = None) -> dict[str, Any]:
    """Return the ``given`` settings with a record of whether ``mfu`` or ``software`` times the passes.

    Args:
        software: The value so far. Under a given MFU, it is kept if it can change the memory.
    """
    mfu_key = f"{prefix}mfu"
    software_key = f"{prefix}software"
    if mfu_key in given:
        software = given.get(software_key, None if software in ("unknown", "fused") else software)
        return {software_key: software, f"{prefix}uses_mfu": software is not None, **given}
    return {mfu_key: DEFAULT_MFU, f"{prefix}uses_mfu": False, **given} if given.get(software_key) else dict(given)


def _keyword_or_path(value: str) -> str:
    return value if value in CODEC_KEYWORDS else resolve_absolute_path(value)


def _check_device(device: str, *others: str) -> str:
    if device not in (known := [*devices.names(), CUSTOM_GPU, *others]):
        raise ValueError(
            f"got unknown device {device!r}; expected one of {', '.join(known)}.{suggest(device.lower(), known)}"
        )
    return device


class WorkerGroup(Settings):
    """Consecutive workers with their own device and share of the batch, such as those of one site.

    Attributes:
        workers: number of workers.
        device: a preset from ``simdist list devices``, or ``custom-gpu``.
        mfu: model FLOPs utilization; null uses ``compute.software`` or ``compute.mfu``.
        memory: memory size of one worker; null uses ``compute.memory``, or else the device's.
        batch_share: fraction of ``workload.batch`` x ``accumulate`` that each worker trains on in a step.
        peak_flops, peak_memory: the data sheet of a ``custom-gpu``, as in ``compute``.
    """

    workers: PositiveInt
    device: Annotated[str, AfterValidator(_check_device)]
    mfu: PositiveFraction | None = None
    memory: Bytes | None = None
    batch_share: PositiveFraction = 1.0
    peak_flops: PositiveFloat | None = None
    peak_memory: PositiveFloat | None = None

    @model_validator(mode="after")
    def _check_data_sheet(self) -> WorkerGroup:
        if {self.peak_flops is None, self.peak_memory is None} != {self.device != CUSTOM_GPU}:
            raise ValueError(
                f"got device {self.device!r} with peak_flops {self.peak_flops} and peak_memory {self.peak_memory}; "
                f"expected both for {CUSTOM_GPU}, and neither for a preset"
            )
        return self

    @property
    def device_settings(self) -> dict[str, Any]:
        """The ``compute`` settings that the group replaces."""
        keys = ("device", "mfu", "memory", "peak_flops", "peak_memory")
        return {key: value for key in keys if (value := getattr(self, key)) is not None}


def find_fastest_group(groups: Collection[WorkerGroup]) -> WorkerGroup:
    """Return the group with the highest peak FLOP/s, whose device ``compute.device`` must name."""
    ordered = sorted(groups, key=lambda group: group.device)
    return max(ordered, key=lambda group: group.peak_flops or devices.get(group.device).peak())


def describe_fastest_device(groups: Collection[WorkerGroup]) -> dict[str, Any]:
    """Return the overrides that give ``compute`` the device of :func:`find_fastest_group`."""
    given = find_fastest_group(groups).device_settings
    return {f"compute.{key}": given[key] for key in ("device", "peak_flops", "peak_memory") if key in given}


class ComputeSettings(Settings):
    """Compute speed of the simulated workers; wall-clock time is never used.

    On GPU presets, forward and backward passes are timed by kind of operator (docs/time.md). Any other operation takes
    the maximum of its arithmetic, memory and kernel launch time (a roofline model), unless measured times are given.
    The arithmetic rate depends on the kind of work and the dtype. The default of ``mbu`` is an assumption.

    By default, a ``custom`` device behaves like a CPU core: all arithmetic runs at ``peak_flops`` x ``mfu``, and kernel
    launches are free. To model a GPU, also set ``peaks``, ``products``, ``factorisation``, ``launch`` and
    ``contention``.

    Attributes:
        device: a preset from ``simdist list devices``, ``custom-gpu`` for a GPU's data sheet, or ``custom``.
        software: the training code on a GPU: ``eager`` PyTorch, ``fused`` (compiled, or with fused kernels),
            ``megatron``, or ``unknown`` for an average of all. Null uses ``mfu``. Only ``fused`` and ``megatron``
            keep no float32 copies of the logits.
        attention_kernel: the kernel of fused attention: ``flash1`` (FlashAttention-1 and its Triton port), ``flash2``
            (also PyTorch's default), or ``tuned`` for the GPU's architecture (cuDNN, FlashAttention-3). Null selects
            ``tuned`` for ``megatron``, ``flash2`` for ``eager`` and ``fused``, and an average for ``unknown``.
        loss_chunks: for the memory of plans, the number of pieces in which the head and its loss run, so that the
            whole logits never exist, as with Liger's kernels.
        fused_optimizer: for the memory of plans, whether an elementwise optimizer works without a temporary copy of its
            parameters, as with ``fused=True`` in PyTorch.
        scale: factor on the time of forward and backward passes; ``--measured`` sets it from a step that you timed.
        mfu: model FLOPs utilization: the fraction of peak FLOP/s that forward and backward passes reach. Setting it
            replaces the times of ``software``. Otherwise it applies only to ``cpu-core``, ``custom`` and tasks that
            declare just their FLOPs.
        uses_mfu: whether ``mfu`` times the passes although ``software`` is named; giving both sets it.
        peak_flops: peak FLOP/s of one worker, in 16 bits for a GPU; required with a custom device, and only there.
        peaks: peak FLOP/s of a custom device by dtype, such as ``{float32: 67e12}``; other dtypes use ``peak_flops``,
            or a quarter of it for a GPU's float32.
        mbu: memory bandwidth utilization: the fraction of peak memory bandwidth that is reached.
        peak_memory: peak memory bandwidth of one worker in bytes per second, only with a custom device; if unset
            for ``custom``, memory is never the bottleneck.
        memory: memory size of one worker, overriding the device's, such as 40GB for an A100; ``simdist plan`` reports
            whether a run fits.
        products: fraction of peak FLOP/s that large matmuls reach, such as those of Newton-Schulz; null uses the
            device's value.
        factorisation: FLOP/s of QR, Cholesky and similar factorizations; null uses the device's value.
        launch: minimum time per kernel in a sequence of small kernels; null uses the device's value.
        contention: fraction of a collective's duration that overlapping passes lose (see ``overlap.policy``) if it runs
            at the device's intra-server link rate. Beyond that time, they lose only the multiprocessors of NCCL's
            channels. 0 is the best case; null uses the device's value.
        tf32: run float32 matmuls in TF32, as with ``torch.set_float32_matmul_precision("high")``; otherwise they run in
            plain float32, torch's default.
        speeds: relative speed by worker index, for workers that differ from 1.0 (0.5 takes twice as long).
        groups: for plans, the devices of all workers in order, if they differ; ``simdist plan --site`` sets it.
        profile: file of compute times measured on a worker with speed 1 (see
            :mod:`simdist._src.clock.timing.compute.profiles`).
        codec: time taken by encoding, decoding and gradient compression: ``priced`` estimates it from the device,
            ``free`` makes it zero (marked in tables), and a file path gives measured times (see ``codec_profiles.py``).
        stragglers: model of step-to-step speed variation (see ``stragglers.py``): ``lognormal``, ``occasional`` or
            ``trace``; null means no variation.
    """

    device: str = "h100"
    software: SoftwareName | None = "unknown"
    attention_kernel: AttentionKernel | None = None
    loss_chunks: PositiveInt = 1
    fused_optimizer: bool = False
    scale: PositiveFloat | None = None
    mfu: PositiveFraction = DEFAULT_MFU
    uses_mfu: bool = False
    peak_flops: PositiveFloat | None = None
    peaks: dict[MatmulDtype, PositiveFloat] = Field(default_factory=dict)
    mbu: PositiveFraction = 0.8
    peak_memory: PositiveFloat | None = None
    memory: Bytes | None = None
    products: PositiveFraction | None = None
    factorisation: PositiveFloat | None = None
    launch: Seconds | None = None
    contention: Fraction | None = None
    tf32: bool = False
    speeds: dict[NonNegativeInt, PositiveFloat] = Field(default_factory=dict)
    groups: tuple[WorkerGroup, ...] = ()
    profile: AbsolutePath | None = None
    codec: Annotated[str, AfterValidator(_keyword_or_path)] = CODEC_ESTIMATED
    stragglers: Annotated[
        Coerced[SerializeAsAny[Stragglers] | None],
        BeforeValidator(lambda value: None if value is None else STRAGGLERS.instantiate(value)),
    ] = None

    @model_validator(mode="before")
    @classmethod
    def _prefer_given_mfu(cls, data: Any) -> Any:
        if not isinstance(data, Mapping):
            return data
        completed = complete_speed_settings(data)
        if completed.get("software") and completed.get("mfu", DEFAULT_MFU) != DEFAULT_MFU:
            completed["uses_mfu"] = True  # saved settings list both keys, and a user may edit only `mfu`
        return completed

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy, in which a new ``mfu`` replaces ``software`` as it does in the constructor."""
        return super().model_copy(update=complete_speed_settings(update or {}, software=self.software), deep=deep)

    @field_validator("device")
    @classmethod
    def _known_device(cls, value: str) -> str:
        return _check_device(value, CUSTOM)

    @model_validator(mode="after")
    def _peak_with_custom(self) -> ComputeSettings:
        is_custom = self.device in (CUSTOM, CUSTOM_GPU)
        if is_custom and self.peak_flops is None:
            raise ValueError(
                f"got device {self.device!r} without peak_flops; expected peak_flops in FLOP/s, such as 50e12"
            )
        if self.device == CUSTOM_GPU and self.peak_memory is None:
            raise ValueError(
                f"got device {self.device!r} without peak_memory; expected its memory's bytes per second, such as 936e9"
            )
        for key in ("peak_flops", "peaks", "peak_memory"):
            value = getattr(self, key)
            if not is_custom and value:
                shown = f"{value:g}" if isinstance(value, (int, float)) else str(value)
                raise ValueError(
                    f"got {key} {shown} with device {self.device!r}, a preset with fixed peaks; expected device "
                    f"'{CUSTOM_GPU}' or '{CUSTOM}' with {key}"
                )
        if "" in self.peaks:
            raise ValueError(
                f"got peaks {self.peaks}; expected dtypes such as float32 as keys, and peak_flops for the rest"
            )
        if self.tf32 and "tf32" not in self.sheet.peaks:
            raise ValueError(
                f"got tf32 with device {self.device!r}, which does not support TF32; expected tf32 false"
                + (", or peaks with tf32" if is_custom else "")
            )
        return self

    def resolve_group(self, group: WorkerGroup) -> ComputeSettings:
        """Return the settings that apply to the workers of ``group``."""
        return self.model_copy(update={**group.device_settings, "groups": ()})

    def list_devices(self) -> list[ComputeSettings]:
        """Return the settings of each group, or these settings if all workers are alike."""
        return [*map(self.resolve_group, self.groups)] or [self]

    def list_worker_groups(self) -> list[WorkerGroup]:
        """Return the group of each worker; empty without ``groups``."""
        return [group for group in self.groups for _ in range(group.workers)]

    def find_device(self, memory_bytes: float | None) -> str:
        """Return the name of the workers' device that has the given memory size."""
        matching = (
            group.device for group in map(self.resolve_group, self.groups) if group.memory_bytes == memory_bytes
        )
        return next(matching, self.device)

    @property
    def smallest(self) -> ComputeSettings:
        """The settings of the workers with the least memory."""
        return min(self.list_devices(), key=lambda device: device.memory_bytes or math.inf)

    def check(self, workers: int, units: Collection[str]) -> None:
        """Validate the files of measured compute times, codec times and stragglers that these settings name.

        Args:
            workers: number of workers.
            units: names of the model's FSDP units.

        Raises:
            InputError: if a file is unreadable or does not match the workers or units.
        """
        if self.profile is not None:
            read_profile(self.profile).check_units(units)
        if self.stragglers is not None:
            self.stragglers.slowness(workers)
        load_codec_times(self.codec)

    @property
    def compresses_free(self) -> bool:
        """Whether encoding, decoding and gradient compression are assumed to take no time."""
        return self.codec == CODEC_FREE

    @property
    def can_enable_tf32(self) -> bool:
        """Whether ``tf32`` is off on a device that supports it."""
        return not self.tf32 and "tf32" in self.sheet.peaks

    @property
    def sheet(self) -> DeviceSpec:
        """The device specification: a preset, or one built from the custom settings."""
        if self.device not in (CUSTOM, CUSTOM_GPU):
            return devices.get(self.device)
        assert self.peak_flops is not None
        if self.device == CUSTOM_GPU:
            peak = self.peak_flops
            peaks: dict[MatmulDtype, float] = {"bfloat16": peak, "float16": peak, "float32": peak / 4, **self.peaks}
            return describe_pcie_gpu(peaks, self.peak_memory, self.memory, "scenario", Chip())
        default_peaks: dict[MatmulDtype, float] = {
            dtype: self.peak_flops for dtype in MATMUL_DTYPES if dtype not in ("", "tf32")
        }
        default_source = "compute.mfu, by default"
        return DeviceSpec(
            {**default_peaks, **self.peaks},
            self.peak_memory,
            self.memory,
            "scenario",
            SourcedValue(self.mfu, default_source),
            SourcedValue(self.peak_flops * self.mfu, default_source),
            SourcedValue(0.0, "none, by default"),
            SourcedValue(0.0, "none, by default"),
            None,
            "pcie",
        )

    @property
    def nccl_gpu(self) -> Gpu:
        """The kind of server that NCCL finds. Ranks agree on their algorithms, so the least capable device decides."""
        return min((device.sheet.nccl for device in self.list_devices()), key=get_args(Gpu).index)

    @property
    def operator_model(self) -> OperatorModel | None:
        """The model of the passes, or None if they run at ``mfu``."""
        bandwidth = self.memory_bytes_per_second
        if self.software is None or self.uses_mfu or self.sheet.kernels is None or bandwidth is None:
            return None
        software = select_software(self.software, self.sheet.kernels, kernel=self.attention_kernel)
        return OperatorModel(self.sheet, software, bandwidth, self.tf32)

    @property
    def typical_rate(self) -> float:
        """FLOP/s of the passes of a large model."""
        model = self.operator_model
        return self.flops_per_second if model is None else model.estimate_typical_rate()

    @property
    def fuses_loss(self) -> bool:
        is_fused = SOFTWARE[self.software or "unknown"].fuses_loss and self.sheet.kernels is not None
        return is_fused or self.loss_chunks > 1

    @property
    def flops_per_second(self) -> float:
        """FLOP/s of passes that run at ``mfu``, at relative speed 1 and in the device's fastest dtype."""
        return self.rates["training", ""]

    @property
    def rates(self) -> dict[tuple[str, str], float]:
        """FLOP/s of a worker with relative speed 1, keyed by (kind of work, dtype).

        Kinds of work are ``training``, ``elementwise`` and so on; see :mod:`simdist._src.base.compute_types`.
        """
        sheet, rates = self.sheet, dict[tuple[str, str], float]()
        float32_peak = sheet.peak("float32")
        products = sheet.matmul_efficiency.value if self.products is None else self.products
        factorisation = sheet.factorization_rate.value if self.factorisation is None else self.factorisation
        # Peak rates count a fused multiply-add as two operations, but elementwise work rarely fuses.
        elementwise = float32_peak * self.mfu if self.device == CUSTOM else float32_peak / 2
        solves = products * (1.0 if self.device == CUSTOM else SOLVE_EFFICIENCY)
        is_fitted = self.products is None and self.operator_model is not None
        for dtype in MATMUL_DTYPES:
            peak = sheet.peak("tf32" if self.tf32 and dtype == "float32" else dtype)
            rates["training", dtype] = peak * self.mfu
            rates["products", dtype] = peak * products
            if is_fitted and dtype in ("bfloat16", "float16") and dtype in sheet.peaks:
                rates["products", dtype] *= NEWTON_SCHULZ_FACTOR
            # Libraries run solves and factorizations in at least float32.
            rates["solves", dtype] = (sheet.peak(dtype) if dtype == "float64" else float32_peak) * solves
            precision_factor = min(1.0, sheet.peak("float64") / float32_peak) if dtype == "float64" else 1.0
            rates["factorisation", dtype] = factorisation * precision_factor
            rates["elementwise", dtype] = elementwise * precision_factor
        return rates

    @property
    def launch_seconds(self) -> float:
        """Minimum seconds per kernel in a sequence of small kernels."""
        return self.sheet.launch.value if self.launch is None else self.launch

    @property
    def lost_share(self) -> float:
        """Fraction of a collective's duration that overlapping compute loses if it runs at the full link rate."""
        return self.sheet.contention.value if self.contention is None else self.contention

    @property
    def memory_bytes_per_second(self) -> float | None:
        """Achieved memory bandwidth (peak x utilization ``mbu``) of a worker with speed 1, or None if unlimited."""
        peak = self.sheet.memory_bytes_per_second
        return None if peak is None else peak * self.mbu

    @property
    def memory_bytes(self) -> float | None:
        """Memory size of one worker in bytes, or None if unknown."""
        return self.sheet.memory_bytes if self.memory is None else self.memory
