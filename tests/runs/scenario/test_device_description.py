"""A device's links and NCCL's abilities follow from it, wherever it is named."""

import pytest

from simdist._src.clock.communication.algorithms import GroupShape, Nccl
from simdist._src.clock.communication.algorithms.nccl_model import LL128, SIMPLE, HopLatencies, NcclCostModel
from simdist._src.clock.timing.compute.device_specs import devices
from simdist._src.extras.calibration.nccl_fit import _describe_gpu
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.runs.scenario import Scenario
from simdist._src.runs.scenario.overrides import override
from simdist._src.runs.scenario.timing_config import FAST_CLUSTER, Conditions, get_server_rate
from simdist._src.runs.site_options import SiteOptions
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout
from simdist._src.runs.storage.config_diff import flatten_config
from simdist._src.runs.storage.migration.changed_defaults import find_former_defaults
from simdist._src.runs.timing_builders import build_collectives, describe_routing

SERVER = GroupShape(8, (0,) * 8, (0,) * 8, tuple(range(8)))
#: The bytes per second of each GPU's links as NCCL counts them, and whether it has NVLS and LL128.
SERVERS = {
    "b200": (721.8e9, True, True),
    **dict.fromkeys(("h100", "h200"), (370.8e9, True, True)),
    "mi300x": (336e9, False, True),
    "a100": (240e9, False, True),
    "v100": (120e9, False, True),
    "rtx5090": (48e9, False, False),
    **dict.fromkeys(("l40s", "l4", "a40", "a6000", "rtx4090", "rtx3090"), (24e9, False, False)),
}
ON_H100 = Conditions(mesh={"shards": 8}, network=FAST_CLUSTER)


def describe(timed):
    plans = build_collectives(timed).list_candidates("all_reduce", SERVER)
    has_nvls = any(plan.name == "nvls" for plan in plans)
    has_ll128 = any(getattr(plan, "protocol", None) == LL128 for plan in plans)
    return pytest.approx(timed.network.server_bandwidth / 8), has_nvls, has_ll128


def test_every_gpu_is_listed():
    assert set(devices.names()) == {*SERVERS, "cpu-core"}


@pytest.mark.parametrize("device", SERVERS)
def test_settings_and_sites_give_a_device_its_own_servers(device):
    named = [
        Conditions(mesh={"shards": 8}, network=FAST_CLUSTER, compute={"device": device, "mfu": 0.3}),
        override(ON_H100, {"compute.device": device}),
        SiteOptions(specs=parse_cluster([f"8x{device}"])).place(ON_H100, {}),
    ]
    assert [describe(one) for one in named] == [SERVERS[device]] * len(named)


def test_a_plan_on_unequal_sites_has_the_abilities_of_the_least_capable():
    layout = SiteLayout(link="1Gbit/s", specs=parse_cluster(["8xh100", "8xrtx4090", "8xa100"]))
    (scenario,) = build_plan_scenarios("gpt2-124m", {}, {}, layout).values()
    assert describe(scenario) == SERVERS["rtx4090"]
    assert scenario.network.server_bandwidths == pytest.approx([8 * 370.8e9, 8 * 24e9, 8 * 240e9])


def test_a_data_sheet_is_a_gpu_on_pcie():
    sheet = {"compute.peak_flops": 1e14, "compute.peak_memory": 1e12}
    for device in ("custom", "custom-gpu"):
        assert describe(override(ON_H100, {"compute.device": device, **sheet})) == SERVERS["rtx4090"]


def test_a_named_gpu_follows_the_device_only_together_with_its_links():
    on_a100 = override(ON_H100, {"compute.device": "a100", "network.collectives": "nccl(gpu=a100, cpu=amd)"})
    assert override(on_a100, {"compute.device": "l4"}).network.collectives == "nccl(cpu=amd)"
    measured = override(on_a100, {"network.server_bandwidth": 1e12})
    assert build_collectives(override(measured, {"compute.device": "l4"})) == Nccl(gpu="a100", cpu="amd")


def test_other_servers_share_no_results():
    same_links = {"network.server_bandwidth": 1e12}
    one, other = (describe_routing(override(ON_H100, {"compute.device": x, **same_links})) for x in ("h100", "l4"))
    assert one != other


def test_a_hop_over_pcie_takes_longer():
    def time_ring(gpu):
        return NcclCostModel(8, 1, 1, gpu).ring_seconds("all_gather", SIMPLE, 0, 0.0, HopLatencies(0.0, 0.0))

    assert time_ring("pcie") - time_ring("a100") == pytest.approx(7 * 1.1 * (5.7 - 3.4) * 1e-6)


@pytest.mark.parametrize(
    ("name", "preset"),
    [
        ("NVIDIA GeForce RTX 4090", "rtx4090"),
        ("NVIDIA A100-PCIE-40GB", "rtx4090"),
        ("NVIDIA H100 PCIe", "rtx5090"),
        *((devices.get(preset).chip.name, preset) for preset in SERVERS),
    ],
)
def test_nccl_tests_name_the_same_servers(name, preset):
    assert _describe_gpu(name) == (devices.get(preset).nccl, 8 * devices.get(preset).links)


@pytest.mark.parametrize(
    ("stored", "given", "is_kept"),
    [
        ("nccl(buffer=8MiB, gpu=h100)", "nccl(buffer=8MiB)", True),
        ("nccl(gpu=a100)", "nccl", True),
        ("nccl(gpu=h100)", "nccl(gpu=pcie)", False),
        ("nccl(gpu=h100)", "nccl(buffer=8MiB)", False),
        ("nccl(gpu=h100)", "ring", False),
    ],
)
def test_a_repeated_command_keeps_the_stored_gpu(stored, given, is_kept):
    former = find_former_defaults({"network.collectives": stored}, {"network.collectives": given}, 1e9, 7)
    assert former == ({"network.collectives": stored} if is_kept else {})


@pytest.mark.parametrize(("network", "is_kept"), [({}, True), ({"server_bandwidth": "1Gbit/s"}, False)])
def test_a_repeated_command_keeps_the_stored_rate_within_a_server(network, is_kept):
    settings = {"compute": {"device": "a100"}, "network": {"topology": "sites", **network}}
    scenario = Scenario(workload={"name": "teacher"}, optimizer={"name": "sgd", "lr": 1}, **settings)
    stored = {"network.server_bandwidth": "2.9664Tbit/s"}
    former = find_former_defaults(stored, flatten_config(scenario.to_dict()), get_server_rate(scenario.compute), 7)
    assert former == (stored if is_kept else {})
