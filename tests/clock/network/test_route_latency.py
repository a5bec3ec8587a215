"""Whatever prints a latency gives the one-way delay between the sites."""

import pytest

from simdist._src.extras.planner.retiming import find_one_way_latency
from simdist._src.extras.planner.setup_text import describe_network
from simdist._src.frontend.commands.retime_command import retime_command
from simdist._src.runs.storage.stored_latency import describe_stored_latency
from tests.reports.page.planned_runs import plan_run


@pytest.mark.slow
@pytest.mark.parametrize(
    ("network", "expected"),
    [
        ({"topology": "sites", "site_size": 4}, "20ms one way"),
        ({"topology": "full-mesh"}, "20ms one way"),
        ({"topology": "two-level", "island_size": 4}, "40ms one way (network.latency=20ms)"),
        ({"topology": "star"}, "40ms one way (network.latency=20ms)"),
        ({"topology": "ring"}, "80ms one way (network.latency=20ms)"),
        ({"topology": "sites", "site_size": 8}, ""),
        ({"topology": "sites", "site_size": 4, "latencies": ["1ms", "2ms"]}, ""),
        ({"topology": "missing.py:Topology"}, "20ms per link"),
    ],
)
def test_a_report_counts_the_links_of_the_longest_route(network, expected):
    assert describe_stored_latency({**network, "latency": "20ms"}, 8) == expected


@pytest.mark.slow
def test_plans_and_retimings_count_them_too(tmp_path):
    run = plan_run(tmp_path, "AdamW", network={"topology": "two-level", "island_size": 2, "latency": "20ms"})
    assert find_one_way_latency(run.scenario) == 0.04
    assert "40ms one way" in describe_network(run.scenario)
    result = retime_command(run.folder, [], ["network.latency=40ms"], None)
    assert any("80ms one way" in note for note in result["notes"])
    assert "80ms one way" in result["runs"][0]["networks"][0]["bottleneck"]["text"]
