"""Every unit of times, sizes, rates and counts has its value, and a rate in bytes is refused."""

import pytest

from simdist._src.base.settings.units import parse_count, parse_rate, parse_size, parse_time


@pytest.mark.parametrize(
    ("parse", "units", "value"),
    [
        (parse_time, "ns nsec nanosecond nanoseconds", 1e-9),
        (parse_time, "us µs usec microsecond microseconds", 1e-6),
        (parse_time, "ms msec millis millisecond milliseconds", 1e-3),
        (parse_time, "s sec secs second seconds", 1),
        (parse_time, "min minute Minutes", 60),
        (parse_time, "h hour hours", 60 * 60),
        (parse_size, "B byte bytes", 1),
        *((parse_size, f"{prefix}B {prefix}bytes", 1000**power) for power, prefix in enumerate("kMGT", 1)),
        *((parse_size, f"{prefix}iB", 1024**power) for power, prefix in enumerate("KMGT", 1)),
        (parse_rate, "bit/s bps bits/sec", 1),
        *((parse_rate, f"{prefix}bit/s {prefix}bps", 1000**power) for power, prefix in enumerate("kMGT", 1)),
        *((parse_count, suffixes, 1000**power) for power, suffixes in enumerate(["K", "M", "B G", "T"], 1)),
    ],
)
def test_each_name_of_a_unit_has_its_value(parse, units, value):
    for unit in units.split():
        assert parse(f"3{unit}") == 3 * value, unit


@pytest.mark.parametrize(
    ("given", "as_bytes", "as_bits"),
    [
        ("100MB/s", "'800Mbit/s' if you meant bytes", "'100Mbit/s'"),
        ("2.5GB/s", "'20Gbit/s' if you meant bytes", "'2.5Gbit/s'"),
        ("900GB/s", "'3.6Tbit/s' for NVLink, whose 900GB/s is the sum of both directions", "'900Gbit/s'"),
    ],
)
def test_the_error_converts_a_rate_in_bytes(given, as_bytes, as_bits):
    with pytest.raises(ValueError, match="which is in bytes") as error:
        parse_rate(given)
    assert str(error.value).endswith(f"write {as_bytes}, {as_bits} if you meant bits")
