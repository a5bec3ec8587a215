"""Write finished runs, plans and launches to ``folders/`` among a release's fixtures, with the code of that release.

    PYTHONPATH=$PWD/build/release python tests/compat/make_folders.py build/fixtures/COMMIT

The tests import ``COMMANDS`` to repeat them with the current code. Releases are named by commit, oldest first.
"""

import json
import os
import shutil
import sys
import tempfile
from pathlib import Path

MEASUREMENT_FOLDER = Path(__file__).resolve().parents[1] / "extras" / "calibration" / "data"
RELEASES = (
    "b096ffa",
    "2592e72",
    "57853e25",
    "02774dd4",
    "f1ff3b83",
    "916efbae",
    "d2bd25c4",
    "11979342",
    "a037bfff",
    "9063c07c",
    "13781ea2",
)
SCENARIO = {
    "name": "tiny",
    "steps": 2,
    "workload": {"name": "teacher", "matrices": 1, "noise": 0.1},
    "mesh": {"replicas": 1, "shards": 2},
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 4},
    "wire": {"factors": "bf16"},
    "engine": {"name": "inline"},
}
#: More than 64 workers, whose time depends on the rounds in which a ring's longer chunks cross between the hosts.
LARGE = {
    "steps": 5,
    "workload": {"name": "teacher", "rows": 5, "columns": 4, "matrices": 1},
    "mesh": {"replicas": 66},
    "optimizer": {"name": "sgd", "lr": 0.02},
    "network": {"workers_per_host": 33},
    "engine": {"name": "stacked"},
}
MODEL = {**SCENARIO, "workload": {"name": "byte_gpt", "width": 16, "depth": 1, "heads": 2, "context": 8}}
#: Seven blocks and the root unit fill the eight buckets that ``dataflow`` has by default.
BUCKETS = {
    **MODEL,
    "workload": MODEL["workload"] | {"depth": 7},
    "mesh": {"replicas": 2},
    "compute": {"device": "cpu-core"},
    "overlap": {"policy": "dataflow"},
}
#: A sweep whose methods run as real jobs on two ranks.
JOBS = {
    "base": MODEL | {"mesh": {"replicas": 2}, "wire": {}},
    "methods": {"Orth-Dion": {}, "AdamW": {"optimizer": {"name": "adamw", "lr": 0.01}}},
}
STUDY = {
    "base": SCENARIO,
    "methods": {"Orth-Dion": {}, "Orth-Dion, code's memory": {"optimizer.error_feedback": "code"}},
    "tuning": {"methods": {"Orth-Dion": {"optimizer.lr": [0.01, 0.02]}}, "seeds": [100], "trials": 2},
    "seeds": [0],
}
#: Up to 0.9.0, Muon reaches AdamW's final loss between its two budgets, so its token multiplier is not a bound.
LADDER = {
    "base": {
        "steps": 8,
        "workload": {"name": "teacher", "rows": 6, "columns": 5},
        "mesh": {"replicas": 2},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "engine": {"name": "inline"},
    },
    "methods": {"AdamW": {}, "Muon": {"optimizer": {"name": "muon", "lr": 0.1}}},
    "tuning": {
        "methods": {"Muon": {"optimizer.lr": [0.05, 0.1]}},
        "start": {"Muon": {"optimizer.lr": 0.1}},
        "seeds": [100],
        "trials": 2,
    },
    "seeds": [0],
    "budgets": [0.25, 1],
    "rungs": [{"workload.rows": 6}, {"workload.rows": 12}],
}
#: Changes to SCENARIO, by schedule, that give a run of several synchronizations.
SCHEDULES = {
    "pipeline": {"mesh": {"replicas": 1, "stages": 2}, "accumulate": 2},
    "streaming_diloco": {"schedule": {"every": 3, "fragments": 2, "delay": 1}},
    "fedavg": {"schedule": {"every": 2, "clients": 4}, "mesh": {"replicas": 3}},
    "gossip": {"mesh": {"replicas": 3}},
}
SCHEDULE_RUNS = {
    name: {
        "steps": 7,
        "workload": {"name": "teacher", "rows": 12, "columns": 8, "matrices": 2, "noise": 0.1, "heterogeneity": 0.1},
        "optimizer": {"name": "adamw", "lr": 0.02},
        "mesh": {"replicas": 2},
        "engine": {"name": "inline"},
        **changes,
        "schedule": {"name": name, **changes.get("schedule", {})},
    }
    for name, changes in SCHEDULES.items()
}
SCRIPT = """\
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(32, 16))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
for step in range(4):
    loss = model(torch.full((2, 32), 0.1 + 0.1 * dist.get_rank())).square().mean()
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    print("loss", loss.item())
"""
CURVE = "step,train_loss,val_loss\n10,5.1,5.2\n30,4.0,4.2\n62,3.3,3.6\n"
TRACE = "time,bandwidth\n0,200Mbit/s\n0.1,20Mbit/s\n"
MEASUREMENTS = ("iperf3_bidir.txt", "ping.txt", "nccl_1x4.txt")
INPUTS = {
    **{f"{name}.yaml": scenario for name, scenario in SCHEDULE_RUNS.items()},
    "tiny.yaml": SCENARIO,
    "large.yaml": LARGE,
    "tiny_study.yaml": STUDY,
    "tiny_ladder.yaml": LADDER,
    "events.yaml": {
        **SCENARIO,
        "mesh": {"replicas": 3, "shards": 1},
        "optimizer": {"name": "adamw", "lr": 0.01},
        "schedule": {"name": "async_server"},
        "wire": {},
    },
    "model.yaml": MODEL,
    "buckets.yaml": BUCKETS,
    "jobs.yaml": JOBS,
    "budgets.yaml": {key: LADDER[key] for key in ("base", "methods", "budgets")},
}
#: Folders that keep a retiming, besides ``run``.
RETIMED = ("imported", "imported_launch", "shapes", "extended")
SITES = "--sites=2 --gpus-per-site=2 --link=1Gbit/s,30ms"
#: The retimings that the sweep ``ranks`` keeps.
SWEEP_RETIMINGS = ("--over=network.bandwidth=1Mbit/s,100Mbit/s", "--set=overlap.policy=fsdp")
#: The retimings that the sweep ``buckets`` keeps.
BUCKET_RETIMINGS = ("--over=network.bandwidth=1Mbit/s,100Mbit/s", "--set=network.latency=30ms")
#: The files of ``simdist measure``: from real jobs, and with ``--profile-only``.
MEASURED_FILES = ("measured.yaml", "profile.yaml")
SMALL_MODEL = "--set=workload.depth=2 --set=workload.vocabulary=512 --set=workload.context=256"
#: The jobs simulate the default device, a GPU, but are measured on a CPU.
ON_CPU = "--set=compute.device=cpu-core"
COMMANDS = {
    "run": "run tiny.yaml --quiet --out=run",
    "events": "run events.yaml --quiet --out=events",
    "retiming": "retime run --over=network.bandwidth=10Mbit/s",
    "sweep": "sweep tiny.yaml --quiet --out=sweep --over=seed=0,1",
    "plan": "plan model.yaml --out=plan",
    "study": "study tiny_study.yaml --quiet --out=study",
    # bf16 statistics, so that numerics revision 3 affects these trials
    "tuning": "tune tiny.yaml --quiet --out=tuning --set=wire.statistics=bf16 --over=optimizer.lr=0.01,0.02 "
    "--seeds=100 --trials=2",
    **{name: f"run {name}.yaml --quiet --out={name}" for name in SCHEDULE_RUNS},
    "launch": r"launch --workers=2 --out=launch --wire=all_reduce=bf16 --loss-pattern=loss\s(\S+) train.py",
    "ranking": f"plan model.yaml {SITES} --tokens=1M --compare --out=ranking",
    "link": "calibrate iperf3_bidir.txt ping.txt --out=link.yaml",
    "cluster": "calibrate nccl_1x4.txt --out=cluster.yaml",
    "imported": f"plan model.yaml {SITES} --set=schedule.name=diloco "
    "--set=schedule.every=4 --losses=curve.csv --out=imported",
    "imported_launch": "launch --shapes-only --workers=2 --losses=curve.csv --out=imported_launch train.py",
    "shapes": "launch --shapes-only --max-steps=3 --workers=2 --out=shapes train.py",
    "extended": "run gossip.yaml --quiet --set=steps=4 --set=checkpoint.every=4 --set=checkpoint.keep=1 --out=extended",
    "extension": "resume extended --quiet --set=steps=6",
    "unequal": "plan model.yaml --site=2xh100 --site=1xa100,500Mbit/s,up=50Mbit/s,20ms --link=1Gbit/s,30ms "
    "--tokens=1M --compare --out=unequal",
    **{f"{kind}_retiming": f"retime {kind} --over=network.bandwidth=10Mbit/s" for kind in RETIMED},
    "ranks": "sweep tiny.yaml --quiet --out=ranks --set=mesh.replicas=2 --set=compute.device=h100 "
    "--over=optimizer.rank=2,4",
    **{f"ranks_retiming_{index}": f"retime ranks {options}" for index, options in enumerate(SWEEP_RETIMINGS)},
    "sites_launch": f"launch --workers=4 {SITES} --out=sites_launch train.py",
    "zero": f"plan model.yaml {SITES} --set=mesh.sharding=gradients --set=accumulate=2 --out=zero",
    "dataflow": "run model.yaml --quiet --set=mesh.replicas=2 --set=mesh.one_hop=true --set=overlap.policy=dataflow "
    "--set=compute.device=h100 --out=dataflow",
    "dataflow_retiming": "retime dataflow --over=network.bandwidth=10Mbit/s",
    "ladder": "study tiny_ladder.yaml --quiet --out=ladder",
    "multipliers": f"plan model.yaml {SITES} --tokens=1M --compare --multiplier=ladder --out=multipliers",
    "connections": f"plan gpt2-124m {SITES} {SMALL_MODEL} --set=network.window=1MB "
    "--set=network.parallel_connections=2 --set=compute.attention_kernel=flash1 --out=connections",
    "traced": f"run model.yaml --quiet {SITES} --set=mesh.replicas=2 --set=network.trace.path=trace.csv "
    "--set=network.trace.link='*wan*' --out=traced",
    # Seven replicas cut the tensors into unequal chunks, and the four shards own unequal numbers of matrices.
    "uneven": "run model.yaml --quiet --sites=7 --gpus-per-site=4 --link=1Gbit/s,30ms --set=mesh.replicas=7 "
    "--set=mesh.shards=4 --set=overlap.policy=dataflow --set=network.collectives=ring --out=uneven",
    "uneven_retiming": "retime uneven --over=network.bandwidth=1Mbit/s,10Mbit/s",
    "large": "run large.yaml --quiet --out=large",
    "large_retiming": "retime large --over=network.bandwidth=1Mbit/s",
    "buckets": "sweep buckets.yaml --quiet --out=buckets --over=optimizer.rank=2,4",
    **{f"buckets_retiming_{index}": f"retime buckets {options}" for index, options in enumerate(BUCKET_RETIMINGS)},
    "measured": "measure jobs.yaml --out=measured.yaml",
    "profile": "measure jobs.yaml --profile-only --out=profile.yaml",
    "jobs": "sweep jobs.yaml --quiet --out=jobs",
    "jobs_retiming": f"retime jobs --network=measured.yaml {ON_CPU}",
    "measured_plan": f"plan jobs/Orth-Dion --network=measured.yaml {ON_CPU} --out=measured_plan",
    "profile_plan": f"plan jobs/AdamW --network=profile.yaml {ON_CPU} --out=profile_plan",
    # Plans save a steady period. In these two, a transfer or a message is in flight when the period begins.
    "delayed": "plan streaming_diloco.yaml --set=network.bandwidth=10Mbit/s --out=delayed",
    "unfilled": "plan pipeline.yaml --set=schedule.name=async_pipeline --out=unfilled",
    "secondary": "run model.yaml --quiet --set=mesh.shards=4 --set=mesh.reshard_after_forward=2 "
    "--set=network.workers_per_host=2 --out=secondary",
    "owners": "run tiny.yaml --quiet --set=mesh.shards=4 --set=network.collectives=gloo --out=owners",
    "scaling": "sweep tiny.yaml --quiet --global-batch=32 --over=mesh.replicas=1,2 --out=scaling",
    "masked_launch": "launch --workers=2 --out=masked_launch train.py --hf_token made-up --model org/Model-3B-v0.1",
    "budgets": "sweep budgets.yaml --quiet --out=budgets",
}
OMITTED = ("figures", "analysis", "report.html", "trace.json", ".lock", "*.png", "*.svg", "*.pdf")
TEXT_INPUTS = {"train.py": SCRIPT, "curve.csv": CURVE, "trace.csv": TRACE}


def write_inputs(folder):
    for name, data in INPUTS.items():
        (folder / name).write_text(json.dumps(data))
    for name, text in TEXT_INPUTS.items():
        (folder / name).write_text(text)
    for name in MEASUREMENTS:
        shutil.copy(MEASUREMENT_FOLDER / name, folder)


def anonymize_machine(machine):
    machine["host"] |= {"name": "host", "platform": "Linux"}
    machine["git_revision"] = None


def anonymize_measurement(file):
    from simdist._src.extras.measurement.result_file import edit_result

    with edit_result(file) as result:
        anonymize_machine(result["machine"])


def anonymize(file, scratch):
    environment = json.loads(file.read_text())
    scenario = file.with_name("scenario.yaml")
    if scratch in (text := scenario.read_text()):  # a launch stores its working directory
        from simdist._src.runs.storage.schemas import hash_scenario, read_unmigrated_yaml

        scenario.write_text(text.replace(scratch, "."))
        environment["scenario_sha256"] = hash_scenario(read_unmigrated_yaml(scenario))
    for start in (environment, *environment.get("resumed", [])):
        anonymize_machine(start)
    for node in environment.get("nodes", []):
        node["name"] = "host"
    file.write_text(json.dumps(environment, indent=1) + "\n")


def main(fixtures):
    from simdist._src.frontend.commands import cli

    target = fixtures / "folders"
    with tempfile.TemporaryDirectory() as scratch:
        os.chdir(scratch)
        write_inputs(Path(scratch))
        for command in COMMANDS.values():
            sys.argv = ["simdist", *command.split()]
            try:
                cli.main()
            except SystemExit as end:
                if end.code:
                    raise
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree(scratch, target, ignore=shutil.ignore_patterns(*OMITTED, *INPUTS, *TEXT_INPUTS, *MEASUREMENTS))
    for file in target.rglob("environment.json"):
        anonymize(file, scratch)
    for file in target.rglob("network.yaml"):  # a retiming stores the path of its profile
        file.write_text(file.read_text().replace(scratch, "."))
    for name in MEASURED_FILES:
        if (target / name).exists():
            anonymize_measurement(target / name)


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
