"""The files in ``analysis/cluster`` are valid for Ray's launcher and KubeRay, and their simdist commands parse."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from importlib.metadata import version
from itertools import pairwise
from pathlib import Path
from typing import Any

import jsonschema
import pytest
import yaml

from simdist._src.runs.scenario.loading import load, parse_over
from tests.analysis.rayjob_schema import RAYJOB

HERE = Path(__file__).parents[2] / "analysis" / "cluster"
SCENARIOS = HERE.parents[1] / "scenarios"
LAUNCHER = ("on_premise.yaml", "aws.yaml")
#: a file with KubeRay's CustomResourceDefinition of a RayJob (see analysis/cluster/README.md)
CRD = "SIMDIST_RAYJOB_CRD"


def read(name: str) -> dict[str, Any]:
    found: dict[str, Any] = yaml.safe_load((HERE / name).read_text("utf-8"))
    return found


@pytest.mark.slow
@pytest.mark.parametrize("name", LAUNCHER)
def test_rays_launcher_accepts_its_files(name: str) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    prepared = prepare_config(read(name))
    validate_config(prepared)
    assert prepared["head_node_type"] in prepared["available_node_types"]
    assert prepared["max_workers"] == {"on_premise.yaml": 2, "aws.yaml": 8}[name]
    with pytest.raises(jsonschema.ValidationError, match="max_worker"):
        validate_config({**prepared, "max_worker": 2})


@pytest.mark.slow
def test_aws_nodes_name_their_image_and_only_workers_have_gpus():
    config = read("aws.yaml")
    types = config["available_node_types"]
    assert types[config["head_node_type"]]["resources"] == {"CPU": 0}
    assert (types["gpu"]["resources"]["GPU"], types["gpu"]["min_workers"]) == (1, 0)
    for node in types.values():
        assert ("NVIDIA" in node["node_config"]["ImageId"]) == ("GPU" in node["resources"])


@pytest.mark.slow
@pytest.mark.parametrize(("name", "gpu"), [("on_premise.yaml", True), ("aws.yaml", False), ("aws.yaml", True)])
def test_setup_can_be_repeated_and_puts_ray_on_the_login_path(name, gpu, tmp_path):
    """Run the head's setup, including Ray's defaults, with only stand-in programs on the PATH."""
    from ray.autoscaler._private.util import prepare_config

    log = 'echo "${0##*/} $*" >> ~/calls'
    programs = dict.fromkeys(["bin/curl", "bin/sh", "bin/python3.14", "simdist-venv/bin/python"], log)
    programs["simdist-venv/bin/ray"] = log
    programs[".local/bin/uv"] = '[[ "$*" == *--allow-existing* ]]'  # uv refuses an existing environment otherwise
    programs["bin/grep"] = f'exec {shutil.which("grep")} "$@"'
    if gpu:
        programs["bin/nvidia-smi"] = log
    bash = shutil.which("bash")
    for path, body in programs.items():
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(f"#!{bash}\n{body}\n")
        (tmp_path / path).chmod(0o755)
    setup = prepare_config(read(name))["head_setup_commands"]
    script = "\n".join([*setup, *setup, "source ~/.bashrc", "ray stop"])
    subprocess.run([bash, "-ec", script], env={"HOME": str(tmp_path), "PATH": str(tmp_path / "bin")}, check=True)
    calls = (tmp_path / "calls").read_text()
    assert calls.endswith("ray stop\n")
    assert ("whl/cpu" in calls) != gpu
    assert (tmp_path / ".bashrc").read_text().count("\n") == 1


@pytest.mark.slow
def test_the_job_matches_its_schema():
    job = read("rayjob.yaml")
    jsonschema.validate(job, RAYJOB)
    job["spec"]["rayClusterSpec"]["workerGroupSpecs"][0]["minReplica"] = 2
    with pytest.raises(jsonschema.ValidationError, match="minReplica"):
        jsonschema.validate(job, RAYJOB)


def assert_subset(ours, theirs):
    assert (ours.get("type"), ours.get("enum")) == (theirs.get("type"), theirs.get("enum"))
    assert set(ours.get("required", ())) == set(theirs.get("required", ()))
    for name, field in ours.get("properties", {}).items():
        assert_subset(field, theirs["properties"][name])
    for key in ("items", "additionalProperties"):
        if ours.get(key):
            assert_subset(ours[key], theirs[key])


@pytest.mark.skipif(CRD not in os.environ, reason=f"{CRD} names no file with KubeRay's CRD")
def test_the_schema_is_a_subset_of_kuberays():
    versions = yaml.load(Path(os.environ[CRD]).read_text("utf-8"), yaml.CSafeLoader)["spec"]["versions"]
    (schema,) = (one["schema"]["openAPIV3Schema"] for one in versions if one["name"] == "v1")
    assert_subset(RAYJOB, schema)
    jsonschema.Draft202012Validator(schema).validate(read("rayjob.yaml"))


@pytest.mark.slow
def test_kuberay_submits_the_whole_entrypoint():
    """KubeRay pastes the entrypoint unquoted after ``ray job submit --`` in a shell script."""
    entrypoint = read("rayjob.yaml")["spec"]["entrypoint"]
    words = entrypoint.split()
    assert words[:2] == ["simdist", "run"]
    assert shlex.join(words) == entrypoint, "the shell must find nothing to interpret"
    (workdir,) = re.findall(r"^WORKDIR /simdist/(.*)$", (HERE / "Dockerfile").read_text("utf-8"), re.MULTILINE)
    assert (HERE.parents[1] / workdir / words[2]).is_file()


def test_the_commands_and_the_pods_name_one_version_of_the_image():
    assert len({*re.findall(r"simdist:(\d[\d.]*)", (HERE / "rayjob.yaml").read_text("utf-8"))}) == 1


@pytest.mark.slow
def test_each_worker_group_has_room_for_the_actors():
    job = read("rayjob.yaml")
    assert (job["apiVersion"], job["kind"]) == ("ray.io/v1", "RayJob")
    cluster = job["spec"]["rayClusterSpec"]
    groups = [cluster["headGroupSpec"], *cluster["workerGroupSpecs"]]
    head, cpu, gpu = (group["template"]["spec"]["containers"][0] for group in groups)
    assert (cpu["image"], gpu["image"]) == (head["image"], head["image"] + "-gpu")
    assert ["nvidia.com/gpu" in pod["resources"]["limits"] for pod in (head, cpu, gpu)] == [False, False, True]
    assert groups[0]["rayStartParams"]["num-cpus"] == "0"
    actors = int(re.search(r"engine.actors=(\d+)", job["spec"]["entrypoint"])[1])
    assert actors == groups[1]["replicas"] * int(cpu["resources"]["limits"]["cpu"])
    assert actors == groups[2]["maxReplicas"] * int(gpu["resources"]["limits"]["cpu"])


def test_the_image_gets_only_the_files_of_a_wheel():
    root = HERE.parents[1]
    patterns = [line for line in (root / ".dockerignore").read_text("utf-8").splitlines() if not line.startswith("#")]
    assert patterns[0] == "*"
    copied = {pattern[1:] for pattern in patterns if pattern.startswith("!")}
    forced = re.findall(r'"force_include"\]\["(\w+)"', (root / "hatch_build.py").read_text("utf-8"))
    assert copied == {"LICENSE", "README.md", "constraints.txt", "hatch_build.py", "pyproject.toml", "simdist", *forced}


@pytest.mark.slow
def test_all_nodes_have_the_ray_that_is_tested() -> None:
    tested = version("ray")
    pinned = re.search(r"^ray==(.*)$", (HERE.parents[1] / "constraints.txt").read_text("utf-8"), re.MULTILINE)
    assert pinned is not None
    assert pinned[1] == tested
    assert read("rayjob.yaml")["spec"]["rayClusterSpec"]["rayVersion"] == tested
    assert f"FROM rayproject/ray:{tested}-py314" in (HERE / "Dockerfile").read_text("utf-8")
    for name in LAUNCHER:
        assert any(f"ray[default]=={tested}" in command for command in read(name)["setup_commands"])


def commands(name: str) -> list[list[str]]:
    """The simdist commands in a file: in its comments or its entrypoint."""
    text = (HERE / name).read_text("utf-8")
    joined = re.sub(r"\\\n#\s*", "", text) if name in LAUNCHER else read(name)["spec"]["entrypoint"]
    return [shlex.split(found) for found in re.findall(r"(simdist (?:run|sweep) .*)", joined)]


@pytest.mark.slow
@pytest.mark.parametrize("name", [*LAUNCHER, "rayjob.yaml"])
def test_the_commands_shown_are_ones_that_simdist_understands(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from simdist._src.frontend.commands.cli import app

    (command,) = commands(name)
    monkeypatch.chdir(SCENARIOS)
    given = [(option, value) for option, value in pairwise(command) if option.startswith("--")]
    keys = {"--set": "", "--engine": "engine.name="}
    load(command[2], [f"{keys[option]}{value}" for option, value in given if option in keys])
    parse_over([value for option, value in given if option == "--over"])
    # the last that is looked at before anything is run
    address, out = (command.index(option) + 1 for option in ("--ray-address", "--out"))
    assert re.match(r"(s3|file)://", command[out])
    command[address], command[out] = "127.0.0.1:1", "nonsense://x"
    with pytest.raises(SystemExit) as ended:
        app(command[1:], prog_name="simdist")
    message = capsys.readouterr().err
    assert ended.value.code == 2
    assert "Protocol not known: nonsense" in message, message


@pytest.mark.slow
def test_the_slurm_job_can_be_repeated(tmp_path, monkeypatch):
    from simdist._src.frontend.commands.cli import app

    command = shlex.split((HERE / "slurm.sh").read_text("utf-8"), comments=True)
    assert command[:3] == ["exec", "simdist", "run"], "Slurm's early signal goes only to the script's own process"
    command[command.index("--out") + 1] = str(tmp_path)
    command[command.index("--engine") + 1] = "inline"
    monkeypatch.chdir(HERE.parents[1])
    for _ in range(2):
        with pytest.raises(SystemExit) as ended:
            app([*command[2:], "--set", "steps=1"], prog_name="simdist")
        assert ended.value.code == 0
