"""Time codecs on this machine and write the result as a file for ``compute.codec``.

    python -m analysis.fidelity.measure_codecs topk "my_codecs.py:Mine(levels=3)" --out codecs.yaml [--numbers 1e5,1e7]

Each codec's torch code runs on one float32 message, on a GPU if available and otherwise on one core. The built-in
codecs are reference implementations and are not optimized. The output also shows simdist's estimate for an optimized
kernel (docs/costs.md).
"""

from __future__ import annotations

import argparse
import statistics
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch

from analysis.fidelity.published.pricing import codec_seconds
from simdist._src.base.errors import SimdistError
from simdist._src.base.files.yaml_io import dump_yaml
from simdist._src.clock.timing.compute.settings import ComputeSettings
from simdist._src.worker.codecs import Codec, codec_named


def measure(codec: Codec, numbers: int, repeats: int, device: str) -> tuple[float, float]:
    """Return the median seconds to encode and to decode a message with the given number of elements."""
    x = torch.randn(numbers, device=device)

    def noise(shape: Sequence[int]) -> torch.Tensor:
        return torch.rand(tuple(shape), device=device)

    payload = codec.to_wire(x, noise)
    encoding = _median(lambda: codec.to_wire(x, noise), repeats, device)
    return encoding, _median(lambda: codec.from_wire(payload, numbers, x.dtype, noise), repeats, device)


def _median(work: Callable[[], Any], repeats: int, device: str) -> float:
    seconds = []
    for _ in range(repeats + 1):
        begin = time.perf_counter()
        work()
        if device == "cuda":  # CUDA kernels run asynchronously
            torch.cuda.synchronize()
        seconds.append(time.perf_counter() - begin)
    return statistics.median(seconds[1:])


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status."""
    parser = argparse.ArgumentParser(description="Measure the encode and decode times of codecs.")
    parser.add_argument("codecs", nargs="+", metavar="CODEC", help="as in wire.grads")
    parser.add_argument("--out", type=Path, required=True)
    parser.add_argument("--numbers", default="1e5,1e6,1e7", help="sizes of messages")
    parser.add_argument("--repeats", type=int, default=10)
    parser.add_argument("--beside", default="cpu-core", help="device to compare with (simdist list devices)")
    options = parser.parse_args(arguments)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    torch.set_num_threads(1)
    found: dict[str, dict[str, dict[float, float]]] = {}
    try:
        compute = ComputeSettings(device=options.beside)
        for name in options.codecs:
            codec = codec_named(name)
            ways = found.setdefault(codec.label, {"encode": {}, "decode": {}})
            for numbers in (int(float(each)) for each in options.numbers.split(",")):
                seconds = measure(codec, numbers, options.repeats, device)
                priced = codec_seconds(name, numbers, torch.float32, compute)
                for way, took, price in zip(ways, seconds, priced, strict=True):
                    ways[way][float(numbers)] = round(took, 9)
                    print(f"{codec.label}, {way} {numbers:,}: {took:.3g} s; {options.beside} estimate: {price:.3g} s")
    except SimdistError as error:
        print(f"error: {error}", file=sys.stderr)
        return error.exit_status
    options.out.write_text(dump_yaml(found), "utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
