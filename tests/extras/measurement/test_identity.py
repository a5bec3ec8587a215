"""A measurement applies only to the passes, the device, the backend and the links that it measured."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist

import simdist
from simdist._src.base.errors import InputError, RunError
from simdist._src.extras.measurement import ranks, runner
from simdist._src.extras.measurement.methods import prepare_scenario
from simdist._src.extras.measurement.result_file import write_result
from simdist._src.frontend.commands.options import prepend_network
from simdist._src.runs.builders import load_task
from simdist._src.runs.retime.runner import retime_run
from simdist._src.runs.scenario.overrides import override, parse_set
from simdist._src.runs.timing_builders import build_compute, review_backend
from tests.extras.measurement.jobs import scenario
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture


def apply_file(folder, measured, **entry):
    entry |= {"scenario": measured.to_dict(), "profile": {"forward": 1, "backward": 2, "optimizer": 3}}
    write_result(folder / "file.yaml", {"machine": {}, "methods": {"one": entry}})
    return override(measured, {"compute.profile": str(folder / "file.yaml")})


@pytest.mark.parametrize("factor", [0.99, 1.01])
def test_a_profile_of_other_flops_is_refused(tmp_path, factor):
    measured = override(scenario(), {"accumulate": 2, "compute.device": "cpu-core"})
    flops = 2 * sum(unit.forward_flops for unit in load_task(measured).units)
    assert simdist.plan(apply_file(tmp_path, measured, forward_flops=flops)).step_seconds == pytest.approx(6)
    with pytest.raises(InputError, match=r"compute\.profile") as caught:
        simdist.plan(apply_file(tmp_path, measured, forward_flops=factor * flops))
    assert f"{flops:.4g}" in str(caught.value)


@pytest.mark.parametrize(
    ("engine", "measured", "simulated", "is_other"),
    [
        ("cpu", "h100", "h100", True),
        ("cpu", "h100", "cpu-core", False),
        ("cuda", "a100", "a100", False),
        ("cuda", "a100", "h100", True),
        ("cuda", "a100", "cpu-core", True),
    ],
)
def test_a_profile_is_rejected_on_another_device(tmp_path, engine, measured, simulated, is_other):
    profiled = apply_file(tmp_path, override(scenario(), {"engine.device": engine, "compute.device": measured}))
    timed = override(profiled, {"compute.device": simulated, "compute.profile": profiled.compute.profile})
    with pytest.raises(InputError, match=f"simulated device is {simulated}") if is_other else nullcontext():
        assert build_compute(timed).profile["backward", None] == 2


@pytest.mark.parametrize(
    "compute", [{"device": "a100"}, {"device": "custom-gpu", "peak_flops": 1e14, "peak_memory": 1e12}]
)
def test_a_job_on_gpus_is_predicted_with_its_own_profile(tmp_path, compute):
    measured = override(scenario(), {"engine.device": "cuda", "compute": compute})
    profile = {"compute.profile": apply_file(tmp_path, measured).compute.profile}
    assert build_compute(override(prepare_scenario(measured), profile)).profile["backward", None] == 2


@pytest.mark.parametrize(
    ("is_measured", "given", "expected"),
    [
        (True, [], "gloo"),
        (True, ["compute.device=h100"], "nccl"),
        (True, ["compute.device=h100", "network.collectives=gloo"], "gloo"),
        (False, ["compute.device=h100"], "gloo"),
    ],
)
def test_a_link_that_cpus_measured_leaves_gpus_their_backend(tmp_path, is_measured, given, expected):
    measured = {"machine": {}, "methods": {}} if is_measured else {}
    write_result(tmp_path / "file.yaml", {"network": {"collectives": "gloo", "bandwidth": 1e8}, **measured})
    changes = parse_set(prepend_network(tmp_path / "file.yaml", ["compute.profile=null", *given]))
    network = override(override(scenario(), {"compute.device": "cpu-core"}), changes).network
    assert (network.collectives, network.bandwidth) == (expected, 1e8)


@pytest.mark.parametrize(
    ("collectives", "device", "shards", "notes"),
    [
        ("gloo", "h100", 2, 0),
        ("nccl(gpu=a100)", "cpu-core", 2, 0),
        ("nccl(gpu=a100)", "h100", 1, 0),
        ("nccl", "a100", 2, 0),
        ("nccl(gpu=a100)", "a100", 2, 0),
        ("nccl(gpu=a100)", "h100", 2, 1),
        ("nccl(gpu=h100)", "l40s", 2, 1),
        ("nccl(gpu=h100)", "h200", 2, 0),
    ],
)
def test_the_collectives_of_another_device_are_named(collectives, device, shards, notes):
    changes = {"network.collectives": collectives, "compute.device": device, "mesh.shards": shards}
    assert len(review_backend(override(scenario(), changes))) == notes


@pytest.mark.slow
@pytest.mark.parametrize(("site_size", "is_crossed"), [(2, False), (1, True)])
def test_a_bandwidth_that_no_message_crosses_is_named(call, tmp_path, site_size, is_crossed):
    network = {"topology": "sites", "site_size": site_size}
    run = simdist.run(override(scenario(), {"mesh.shards": 2, "network": network}), tmp_path / "run", progress=False)
    changes = {"network.bandwidth": [1e8], "network.collectives": ["nccl(gpu=a100)"], "compute.device": ["h100"]}
    retimed = retime_run(run.folder, changes).notes
    options = [f"--set={key}={value}" for key, [value] in changes.items()]
    planned = json.loads(call("plan", run.folder, *options, "--json")[1])["notes"]
    for command, option in (("run", "--set"), ("sweep", "--over")):
        arguments = [run.folder / "scenario.yaml", option, "network.bandwidth=1e8", "--out", f"new-{command}"]
        message = call(command, *arguments)[2]
        assert ("network.bandwidth:" in message) != is_crossed
    for notes in (retimed, planned):
        assert any(note.startswith("network.bandwidth:") for note in notes) != is_crossed
        assert any(note.startswith("network.collectives:") for note in notes)


@pytest.mark.parametrize(
    ("network", "hosts", "given", "notes"),
    [
        ({"bandwidth": 1e9}, 2, [], 0),
        ({"bandwidth": 1e9}, 1, [], 1),
        ({"bandwidth": 1e9}, 1, ["network.bandwidth=1e8"], 0),
        ({"bandwidth": 1e9}, None, [], 0),
        ({"server_bandwidth": 1e12}, None, [], 1),
        ({}, 1, [], 0),
    ],
)
def test_a_file_without_a_rate_between_hosts_says_so(tmp_path, capsys, network, hosts, given, notes):
    measured = {"machine": {}, "methods": {}, "job": {"hosts": hosts}} if hosts else {}
    write_result(tmp_path / "file.yaml", {"network": network, **measured})
    prepend_network(tmp_path / "file.yaml", given)
    assert capsys.readouterr().err.count("file.yaml") == notes


@pytest.mark.parametrize(("hosts", "expected"), [("aa", 2), ("ab", 1), ("aaabbb", 3), ("abab", None), ("aab", None)])
def test_ranks_are_counted_by_their_hosts(hosts, expected):
    if expected is None:
        with pytest.raises(InputError, match="RANK"):
            ranks.count_ranks_per_host(hosts)
    else:
        assert ranks.count_ranks_per_host(hosts) == expected


def test_only_torchrun_states_the_ranks_per_host(monkeypatch):
    for key, value in {"RANK": "1", "WORLD_SIZE": "4", "MASTER_ADDR": "localhost", "LOCAL_WORLD_SIZE": "2"}.items():
        monkeypatch.setenv(key, value)
    assert runner.find_torchrun_placement() == ranks.Placement(1, 4, 2)
    monkeypatch.delenv("LOCAL_WORLD_SIZE")
    assert runner.find_torchrun_placement() == ranks.Placement(1, 4, None)


@pytest.mark.parametrize(("backend", "device"), [("nccl", torch.device("cuda", 3)), ("gloo", None)])
def test_nccl_is_bound_to_the_gpu_on_which_the_rank_computes(monkeypatch, backend, device):
    found = {}
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 3)
    monkeypatch.setattr(dist, "init_process_group", lambda backend, **options: found.update(options))
    ranks._connect(backend, dist.HashStore(), ranks.Placement(1, 2, 1))
    assert found["device_id"] == device


def test_a_failed_connection_names_the_interface_variable(monkeypatch, tmp_path):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "missing0")
    with pytest.raises(RunError, match="GLOO_SOCKET_IFNAME"):
        ranks.run_rank(ranks.Placement(0, 1, None, (tmp_path / "store").as_uri()), {"one": scenario()}, {}, tmp_path)


@pytest.mark.parametrize(("other", "backend"), [("GPU-1", "nccl"), ("GPU-0", "gloo")])
def test_nccl_needs_distinct_gpus_however_many_a_rank_sees(monkeypatch, other, backend):
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda index: SimpleNamespace(uuid="GPU-0"))
    store = torch.distributed.HashStore()
    store.set("simdist/gpu/1", f"{ranks.platform.node()} {other}")
    assert ranks._choose_gpu_backend(store, ranks.Placement(0, 2, 2)) == backend
