"""Compute settings: how fast simulated workers compute.

Presets are in ``device_sheets.py``. ``compute.mfu`` says which share of a peak the passes of training reach,
``compute.mbu`` which share of the memory's rate is reached.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Annotated

from pydantic import AfterValidator, BeforeValidator, Field, SerializeAsAny, field_validator, model_validator

from simdist.compute_types import FORMATS, NumberFormat
from simdist.errors import suggest
from simdist.named_config import Kind
from simdist.settings import AbsolutePath, Fraction, NaturalInt, PositiveFloat, Settings, Share, Taking, whole_path
from simdist.timing.compute.codec_profiles import FREE_OF_CHARGE, PRICED, WORDS, codec_times
from simdist.timing.compute.device_specs import CUSTOM, Device, Known, devices
from simdist.timing.compute.profiles import read_profile
from simdist.timing.compute.stragglers import Stragglers, stragglers
from simdist.units import Bytes, Seconds

STRAGGLERS = Kind(stragglers, Stragglers, "simdist.timing.compute.stragglers")


#: share of the rate of products that triangular solves reach, as their blocks are products; a guess on GPUs
SOLVES = 0.5


def _word_or_file(value: str) -> str:
    return value if value in WORDS else whole_path(value)


class ComputeSettings(Settings):
    """How fast simulated workers compute; wall time is never read.

    An operation takes as long as its arithmetic, its memory traffic or its launches, whichever is longest (roofline);
    measured seconds stand in for that where there are some. Arithmetic has a rate by its kind and number format. The
    defaults of both utilisations are assumptions, not measurements.

    A ``custom`` device has one rate for all arithmetic, ``peak_flops`` x ``mfu``, as a processor core has, and launches
    nothing, until ``peaks``, ``products``, ``factorisation``, ``launch`` and ``contention`` say more: on GPUs they
    should.

    Attributes:
        device: a preset of ``simdist list devices``, or ``custom``.
        mfu: model FLOPs utilisation, the share of the peak that the passes of training reach.
        peak_flops: peak FLOP/s of one worker, with ``device: custom`` and only then.
        peaks: the same by number format, where they differ: ``{float32: 67e12}``; the others have ``peak_flops``.
        mbu: memory bandwidth utilisation, the share of the memory's peak rate that is reached.
        peak_memory: bytes per second of one worker's memory, with ``device: custom`` and only then; without it memory
            is never the bottleneck.
        memory: bytes of one worker's memory, in place of the device's, such as 40GB of an A100 (``simdist plan`` says
            what fits).
        products: share of the peak that large plain products reach (Newton-Schulz); null: the device's own.
        factorisation: FLOP/s of QR, Cholesky and the like; null: the device's own.
        launch: time that each of many small kernels takes at least; null: the device's own.
        contention: share of a collective's time that passes lose beside it, under an ``overlap.policy``, where it is as
            fast as the device's links to others of its server; on slower networks less, in proportion. 0: nothing, as
            is possible at best; null: the device's own.
        tf32: products of float32 run on TF32 units, as ``torch.set_float32_matmul_precision("high")`` lets them; else
            in plain float32, torch's default.
        speeds: relative speed by worker index, for workers that differ from 1.0 (0.5 takes twice as long).
        profile: file of measured seconds (see :mod:`simdist.timing.compute.profiles`), of a worker of speed one.
        codec: what encoding, decoding and gradient compression take: ``priced``, as the device is reckoned to need for
            it; ``free``: nothing, which tables say; or a file of measured seconds (see ``codec_profiles.py``).
        stragglers: how speeds vary from step to step (see ``stragglers.py``): ``lognormal``, ``occasional``,
            ``trace``; null: not at all.
    """

    device: str = "h100"
    mfu: Share = 0.4
    peak_flops: PositiveFloat | None = None
    peaks: dict[NumberFormat, PositiveFloat] = Field(default_factory=dict)
    mbu: Share = 0.8
    peak_memory: PositiveFloat | None = None
    memory: Bytes | None = None
    products: Share | None = None
    factorisation: PositiveFloat | None = None
    launch: Seconds | None = None
    contention: Fraction | None = None
    tf32: bool = False
    speeds: dict[NaturalInt, PositiveFloat] = Field(default_factory=dict)
    profile: AbsolutePath | None = None
    codec: Annotated[str, AfterValidator(_word_or_file)] = PRICED
    stragglers: Annotated[
        Taking[SerializeAsAny[Stragglers] | None],
        BeforeValidator(lambda value: None if value is None else STRAGGLERS.choose(value)),
    ] = None

    @field_validator("device")
    @classmethod
    def _known_device(cls, value: str) -> str:
        known = [*devices.names(), CUSTOM]
        if value not in known:
            raise ValueError(
                f"got unknown device {value!r}; expected one of {', '.join(known)}.{suggest(value.lower(), known)}"
            )
        return value

    @model_validator(mode="after")
    def _peak_with_custom(self) -> ComputeSettings:
        if self.device == CUSTOM and self.peak_flops is None:
            raise ValueError("got device 'custom' without peak_flops; expected peak_flops in FLOP/s, such as 50e12")
        for key in ("peak_flops", "peaks", "peak_memory"):
            value = getattr(self, key)
            if self.device != CUSTOM and value:
                shown = f"{value:g}" if isinstance(value, (int, float)) else str(value)
                raise ValueError(
                    f"got {key} {shown} with device {self.device!r}, whose peak is known; "
                    f"expected device 'custom' with {key}"
                )
        if "" in self.peaks:
            raise ValueError(f"got peaks {self.peaks}; expected number formats such as float32, and peak_flops for all")
        if self.tf32 and "tf32" not in self.sheet.peaks:
            raise ValueError(
                f"got tf32 with device {self.device!r}, which has no such units; expected tf32 false"
                + (", or peaks with tf32" if self.device == CUSTOM else "")
            )
        return self

    def check(self, workers: int, units: Collection[str]) -> None:
        """Read the files that are named here.

        Args:
            workers: how many there are.
            units: names of the model's FSDP units.

        Raises:
            InputError: when a file cannot be read, or does not fit the workers or units.
        """
        if self.profile is not None:
            read_profile(self.profile).check_units(units)
        if self.stragglers is not None:
            self.stragglers.slowness(workers)
        codec_times(self.codec)

    @property
    def compresses_free(self) -> bool:
        """Whether encoding, decoding and compressing are taken to need no time."""
        return self.codec == FREE_OF_CHARGE

    @property
    def sheet(self) -> Device:
        """The device's peaks and rates; of a custom one as far as it was described."""
        if self.device != CUSTOM:
            return devices.get(self.device)
        assert self.peak_flops is not None
        same: dict[NumberFormat, float] = {one: self.peak_flops for one in FORMATS if one not in ("", "tf32")}
        unsaid = "compute.mfu, as nothing else is said"
        return Device(
            {**same, **self.peaks},
            self.peak_memory,
            self.memory,
            "scenario",
            Known(self.mfu, unsaid),
            Known(self.peak_flops * self.mfu, unsaid),
            Known(0.0, "none, as nothing else is said"),
            Known(0.0, "none, as nothing else is said"),
            None,
        )

    @property
    def flops_per_second(self) -> float:
        """FLOP/s of a worker of relative speed one in the passes of training, in the device's fastest format."""
        return self.rates["training", ""]

    @property
    def rates(self) -> dict[tuple[str, str], float]:
        """FLOP/s of such a worker by kind of work and number format (:mod:`simdist.compute_types`)."""
        sheet, found = self.sheet, dict[tuple[str, str], float]()
        plain = sheet.peak("float32")
        products = sheet.products.value if self.products is None else self.products
        factorisation = sheet.factorisation.value if self.factorisation is None else self.factorisation
        # a peak counts a multiply-add as two operations, which elementwise work seldom has
        elementwise = plain * self.mfu if self.device == CUSTOM else plain / 2
        solves = products * (1.0 if self.device == CUSTOM else SOLVES)
        for one in FORMATS:
            peak = sheet.peak("tf32" if self.tf32 and one == "float32" else one)
            found["training", one] = peak * self.mfu
            found["products", one] = peak * products
            # libraries have no lower precision than single for these
            found["solves", one] = (sheet.peak(one) if one == "float64" else plain) * solves
            slower = min(1.0, sheet.peak("float64") / plain) if one == "float64" else 1.0
            found["factorisation", one] = factorisation * slower
            found["elementwise", one] = elementwise * slower
        return found

    @property
    def launch_seconds(self) -> float:
        """What each of many small kernels takes at least."""
        return self.sheet.launch.value if self.launch is None else self.launch

    @property
    def lost_share(self) -> float:
        """Share of the time of fast collectives that passes lose beside them."""
        return self.sheet.contention.value if self.contention is None else self.contention

    @property
    def memory_bytes_per_second(self) -> float | None:
        """Rate at which such a worker reads or writes its memory, peak x mbu; None: never the bottleneck."""
        peak = self.sheet.memory_bytes_per_second
        return None if peak is None else peak * self.mbu

    @property
    def memory_bytes(self) -> float | None:
        """Size of one worker's memory; None: not known."""
        return self.sheet.memory_bytes if self.memory is None else self.memory
