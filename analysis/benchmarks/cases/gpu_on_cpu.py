"""Run the code of the GPU benchmark on any machine: with a small model, in float32 and without compiling."""

from __future__ import annotations

from analysis.benchmarks.case import Case, Size
from analysis.benchmarks.cases.gpu import build_case, resize_rows


def case(size: Size) -> Case:
    says = "The methods and meshes of the GPU benchmark with 1.1M parameters on the CPU, against an eager plain loop"
    return build_case("gpu_on_cpu", says, resize_rows("tiny" if size.quick else "1.1M"), "cpu", size.rounds)
