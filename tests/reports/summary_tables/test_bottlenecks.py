"""The sentences on bottlenecks describe the method that is fastest at each end of the bandwidths."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from simdist._src.reports.compare.comparison import compare
from simdist._src.reports.summary_tables.bottlenecks import describe_bottlenecks

NETWORKS = ("1 Mbit/s", "100 Gbit/s")


@pytest.mark.parametrize(
    ("retimed", "described"),
    [(["A", "B", "C"], ["B", "C"]), (["A", "C"], ["A", "C"])],
    ids=["fastest", "first if the fastest cannot be retimed"],
)
def test_the_fastest_methods_bottleneck_is_described(write_run, tmp_path, retimed, described):
    for label, sent, flop_seconds in (("A", 1e6, 0.03), ("B", 1e4, 0.02), ("C", 1e6, 0.01)):
        write_run(label, sent=sent, flop_seconds=flop_seconds, retimed=(1e6, 1e11), settings={"label": label})
    limits = dict.fromkeys(NETWORKS, SimpleNamespace(describe=lambda where: where))
    comparison = replace(compare([tmp_path]), bottlenecks=dict.fromkeys(retimed, limits))
    expected = [f"of {label} at {network}" for label, network in zip(described, NETWORKS, strict=True)]
    assert describe_bottlenecks(comparison) == expected
