"""A plan names the devices and links that it has timed."""

import pytest

from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.extras.planner.setup_text import describe_devices, describe_network, name_model
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout


def build(settings, *sites):
    layout = SiteLayout(link="1Gbit/s,30ms", specs=parse_cluster(sites or None))
    [scenario] = build_plan_scenarios("gpt2-124m", settings, {}, layout).values()
    return scenario


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "sites", "expected"),
    [
        ({"compute.mfu": 0.3}, (), "h100 at mfu 0.3"),
        ({"compute.software": "eager", "compute.scale": 1.5}, (), "h100 with eager software x 1.5"),
        ({"compute.mfu": 0.3}, ("2xh100", "2xa100", "2xh100"), "h100 at mfu 0.3 and a100 at mfu 0.3"),
    ],
)
def test_each_device_is_named_once_with_its_speed(settings, sites, expected):
    assert describe_devices(build(settings, *sites), " at") == expected


@pytest.mark.parametrize(
    ("link", "expected"),
    [
        ("2Gbit/s", "2Gbit/s down, 2Gbit/s up, 30ms"),
        ("up=5Mbit/s", "1Gbit/s down, 5Mbit/s up, 30ms"),
        ("10ms", "1Gbit/s down, 1Gbit/s up, 10ms"),
    ],
)
def test_links_are_listed_by_site_if_they_differ(link, expected):
    text = describe_network(build({}, "2xh100", f"2xh100,{link}"))
    assert text.startswith(f"sites, (1Gbit/s down, 1Gbit/s up, 30ms; {expected})")


def test_equal_links_are_named_once():
    parts = describe_network(build({"network.upload": "5Mbit/s"})).split(", ")
    assert {"sites", "1Gbit/s", "upload 5Mbit/s", "30ms"} <= set(parts)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"workload.context": 256, "workload.batch": 4}, "gpt2-124m"),
        ({"workload.depth": 24}, "209M decoder"),
        ({"workload.depth": 24, "name": "mine"}, "mine"),
    ],
)
def test_a_preset_of_another_size_loses_its_name(settings, expected):
    assert name_model(build(settings)) == expected
