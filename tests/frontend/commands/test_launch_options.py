"""``simdist launch`` reads torchrun's options as torchrun does, and sites as ``simdist plan`` does."""

import pytest
from torch.distributed.run import get_args_parser

from simdist._src.extras.launcher.driver.layout import review_nodes
from simdist._src.extras.planner.model_scenarios import build_plan_scenarios
from simdist._src.frontend.commands import launch_command
from simdist._src.runs.site_specs import parse_cluster
from simdist._src.runs.sites import SiteLayout
from tests.runs.resumed_runs import call

__all__ = ["call"]  # a fixture


@pytest.fixture
def configure(call, monkeypatch):
    """Return the settings with which a command line would launch."""
    launched = []
    monkeypatch.setattr(launch_command, "run_launch", lambda settings, *args, **options: launched.append(settings))

    def configure(line):
        status, _, error = call("launch", *line.split())
        assert status == 0, error
        return launched.pop()

    return configure


@pytest.mark.external
@pytest.mark.parametrize(
    "line", ["a -- b", "a b -- c", "a -- -- b", "-- a b", "-m a -- --x -- y", "-t3 --nnode=1 --role a b --tee 3"]
)
def test_the_script_gets_the_same_arguments_as_under_torchrun(configure, line):
    ours = configure(f"--workers 2 {line}").launch
    theirs = get_args_parser().parse_args(line.split())
    assert (ours.script, list(ours.args)) == (theirs.training_script, theirs.training_script_args)


@pytest.mark.external
def test_every_option_of_torchrun_is_accepted(configure):
    actions = [one for one in get_args_parser()._actions if one.dest not in ("help", "print_completion", "module")]
    options = [name + " 1" * (one.nargs != 0) for one in actions for name in one.option_strings]
    script = configure(f"{' '.join(options)} python -u -m a b").launch
    assert (script.script, script.args, script.module) == ("a", ("b",), True)


@pytest.mark.parametrize(
    ("line", "sites", "per_node"),
    [
        ("--nnodes 2 --nproc_per_node 4", [4, 4], 4),
        ("--nnodes 1:3 --nproc-per-node gpu", [8, 8, 8], 8),
        ("--nnodes 3 --nproc-per-node 2 --link 1Gbit/s", [2, 2, 2], 2),
        ("--nnodes 4 --nproc-per-node 2 --sites 2 --link 1Gbit/s", [4, 4], 2),
        ("--nproc-per-node 4 --sites 2 --link 1Gbit/s", [4, 4], 4),
        ("--workers 32 --sites 2 --retime network.bandwidth=1Gbit/s,2Gbit/s", [16, 16], 8),
        ("--workers 32 --sites 2 --over network.bandwidth=1Gbit/s,2Gbit/s", [16, 16], 8),
        ("--workers 6 --gpus-per-site 2 --link 1Gbit/s", [2, 2, 2], 2),
        ("--nproc-per-node 4 --sites 1", [4], None),
        ("--nproc-per-node 2", [1, 1], None),
    ],
)
def test_ranks_fill_nodes_and_nodes_fill_sites(configure, line, sites, per_node):
    settings = configure(f"{line} a.py")
    topology = settings.network
    clusters = topology.clusters(settings.workers) if topology.topology == "sites" else [[0]] * settings.workers
    assert list(map(len, clusters)) == sites
    assert settings.launch.workers_per_node == per_node
    assert not review_nodes(settings)


def test_a_topology_that_splits_nodes_gets_a_note(configure):
    (note,) = review_nodes(configure("--nnodes 2 --nproc-per-node 4 --set network.topology=ring a.py"))
    assert "workers_per_host=4" in note


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "layout"),
    [
        ("--link 1Gbit/s", SiteLayout(link="1Gbit/s")),
        ("--sites 3 --link 1Gbit/s,up=50Mbit/s,30ms", SiteLayout(3, link="1Gbit/s,up=50Mbit/s,30ms")),
        ("--site 8xa100", SiteLayout(specs=parse_cluster(["8xa100"]))),
        (
            "--site 8xh100,1Gbit/s --site 4xa100,2Gbit/s",
            SiteLayout(specs=parse_cluster(["8xh100,1Gbit/s", "4xa100,2Gbit/s"])),
        ),
    ],
)
def test_sites_are_those_of_a_plan(configure, line, layout):
    settings = configure(f"{line} a.py")
    (planned,) = build_plan_scenarios("gpt2-124m", {}, {}, layout).values()
    assert settings.workers == planned.workers
    for section in ("network", "compute"):
        assert settings.to_dict()[section] == planned.to_dict()[section]


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("--nnodes 3:2", "--nnodes: got '3:2'"),
        ("--nproc-per-node 0", "--nproc-per-node: got '0'"),
        ("--workers 2 --no-python", "--no-python: got 'a.py'"),
        ("--workers 8 --sites 3 --link 1Gbit/s", "--sites: got 3"),
        ("--workers 8 --site 4xa100", "--workers: got 8"),
        ("--sites 2", "--link: got None"),
        ("--nnodes 1 --nproc-per-node 8 --link 1Gbit/s", "--nproc-per-node: got 8"),
    ],
)
def test_contradictions_are_rejected(call, line, message):
    status, _, error = call("launch", *line.split(), "a.py")
    assert status == 2
    assert message in error
