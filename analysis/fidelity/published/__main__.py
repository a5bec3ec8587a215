"""Compare simdist's encoding and factorization times with measurements.

Prints the tables of its README.md: published kernel times, PyTorch's DDP hooks on CPU, and the estimates for all codecs
and compressors. ``--measure`` first times the hooks on this machine if ``here.csv`` is missing.
"""

from __future__ import annotations

import argparse
import csv
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import torch

from analysis.fidelity.published.matrix import SIDE
from analysis.fidelity.published.pricing import codec_seconds, compression_seconds, matrix_seconds, top_k_seconds
from simdist._src.base.errors import SimdistError
from simdist._src.base.files.formats.markdown import format_markdown_table
from simdist._src.base.files.yaml_io import parse_yaml
from simdist._src.base.settings.units import parse_time
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.training.aggregation import compressions
from simdist._src.worker.codecs import codec_named, codecs

HERE = Path(__file__).parent
SIZES = {"1 M": 10**6, "16 M": 16 * 10**6, "256 M": 256 * 10**6}
#: Columns of the codec and compressor tables.
SHOWN = (("h100", "1 M"), ("h100", "16 M"), ("h100", "256 M"), ("a100", "256 M"), ("cpu-core", "16 M"))
GROUPS = ((2, "h100"), (64, "h100"), (2, "cpu-core"))


_ISSUE = re.compile(r"([\w-]+/[\w-]+)#(\d+)")


class KernelTime(NamedTuple):
    """A published kernel time and simdist's estimate."""

    what: str
    size: str
    source: str
    fitted: bool
    published: float
    estimated: float


def estimate_kernel(row: Mapping[str, Any]) -> KernelTime:
    """Estimate the time of one entry in ``kernels.yaml``."""
    compute, dtype = ComputeSettings(**row["compute"]), getattr(torch, row.get("dtype", "float32"))
    if "codec" in row:
        size, estimated = f"{row['numbers']:,}", codec_seconds(row["codec"], row["numbers"], dtype, compute)[0]
    elif "numbers" in row:
        size, estimated = f"{row['numbers']:,}", top_k_seconds(row["numbers"], dtype, compute)
    else:
        size, estimated = (
            " x ".join(map(str, row["sizes"])),
            matrix_seconds(row["matrix"], row["sizes"], dtype, compute),
        )
    return KernelTime(row["what"], size, row["source"], row.get("fitted", False), parse_time(row["seconds"]), estimated)


def published() -> list[KernelTime]:
    """Estimate the time of every published kernel."""
    return [estimate_kernel(row) for row in parse_yaml((HERE / "kernels.yaml").read_text("utf-8"), "kernels.yaml")]


def kernel_table() -> Iterator[Sequence[str]]:
    """Yield the rows of published kernels, the header first."""
    yield "kernel", "size", "measured", "estimated", "ratio", "role", "source"
    for one in published():
        ratio = f"{one.estimated / one.published:.2f}"
        role = "fitted" if one.fitted else "held out"
        source = _ISSUE.sub(r"[\g<0>](https://github.com/\1/issues/\2)", one.source)
        yield one.what, one.size, shown(one.published), shown(one.estimated), ratio, role, source


def hook_table() -> Iterator[Sequence[str]]:
    """Yield rows that compare torch's measured single-core times with the ``cpu-core`` estimates."""
    yield "torch on one core", "measured", "estimated", "ratio"
    with (HERE / "here.csv").open(newline="", encoding="ascii") as file:
        for row in csv.DictReader(file):
            took, estimated = float(row["median_seconds"]), float(row["priced_seconds"])
            yield row["torch"], shown(took), shown(estimated), f"{estimated / took:.2f}"


def codec_table() -> Iterator[Sequence[str]]:
    """Yield the estimated encode and decode times of a float32 message for every lossy codec."""
    yield "codec", *(f"{device}, {size}" for device, size in SHOWN)
    for name in codecs.names():
        if not codec_named(name).lossless(torch.float32):
            pairs = [codec_seconds(name, SIZES[size], torch.float32, ComputeSettings(device=d)) for d, size in SHOWN]
            yield f"`{name}`", *(f"{shown(encode)} + {shown(decode)}" for encode, decode in pairs)


#: Methods that choose by a parameter's role, and so have no time for a hidden matrix.
BY_ROLE = ("grouped", "touched_rows")


def compression_table() -> Iterator[Sequence[str]]:
    """Yield each compressor's estimated time for one matrix gradient, including encoding and decoding."""
    yield f"compressor, {SIDE} x {SIDE} matrix", *(f"{n} replicas, {device}" for n, device in GROUPS)
    for name in (name for name in compressions.names() if name not in BY_ROLE):
        seconds = (compression_seconds({"name": name}, n, device) for n, device in GROUPS)
        yield f"`{name}`", *map(shown, seconds)


def shown(seconds: float) -> str:
    """Format a duration with three significant digits and a suitable unit."""
    for unit, size in (("s", 1.0), ("ms", 1e-3), ("us", 1e-6)):
        if seconds >= 0.9995 * size:
            return f"{seconds / size:.3g} {unit}"
    return f"{seconds / 1e-6:.2g} us"


def format_table(rows: Iterator[Sequence[str]]) -> str:
    """Return a Markdown table with right-aligned values."""
    header, *others = rows
    return format_markdown_table(header, others, literal=False)


TABLES = (kernel_table, hook_table, codec_table, compression_table)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.published", description=__doc__)
    parser.add_argument("--measure", action="store_true", help="also time torch's communication hooks")
    options = parser.parse_args(arguments)
    try:
        if options.measure and not (HERE / "here.csv").exists():
            from analysis.fidelity.published.hooks import measure

            measure(HERE / "here.csv")
        print(*(format_table(table()) for table in TABLES), sep="\n\n")
    except SimdistError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_status
    return 0


if __name__ == "__main__":
    sys.exit(main())
