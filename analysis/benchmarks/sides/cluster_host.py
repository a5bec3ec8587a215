"""One host of :mod:`.cluster`: a Ray node, of which the first also drives the run, or its ranks of a real gloo job."""

from __future__ import annotations

import json
import multiprocessing
import os
import subprocess
import sys
import time
from argparse import Namespace
from pathlib import Path
from typing import Any

from analysis.benchmarks.sides import large_state

PORT = 6379
#: The longest wait for another host.
START_SECONDS = 120
INT4 = "int4(bucket=64)"
RECIPE: dict[str, Any] = {
    "lr": 0.02,
    "auxiliary": {"lr": 0.001},
    "rank_fraction": 0.25,
    "form": "momentum",
    "factor_codec": INT4,
}
TABLES = {
    "groups": {"embedding": {"name": "touched_rows", "codec": INT4}, "head": {"name": "error_feedback", "codec": INT4}}
}


class StepTimer:
    """The seconds and losses of the steps. After each, it waits until the parent has read the links' counters."""

    def __init__(self, job: Namespace) -> None:
        self._mark = Path(job.folder, "mark")
        self._began = time.perf_counter()
        self.results: dict[str, list[float]] = {"step_seconds": [], "losses": []}

    def end_step(self, loss: float) -> None:
        self.results["step_seconds"].append(time.perf_counter() - self._began)
        self.results["losses"].append(loss)
        self._mark.touch()
        while self._mark.exists():
            time.sleep(0.005)
        self._began = time.perf_counter()


def wait_for(path: Path, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while not path.exists():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{path.name} did not appear")
        time.sleep(0.1)


def run_ray_node(job: Namespace, host: int) -> Any:
    """Join the cluster until the run has ended, and return its results on the first host."""
    folder = Path(job.folder)
    address = f"{os.environ['MASTER_ADDR']}:{PORT}"
    os.environ["HOME"] = job.folder
    os.environ["RAY_raylet_start_wait_time_s"] = str(START_SECONDS)  # noqa: SIM112 - Ray spells it so
    (folder / "ray_bootstrap_config.yaml").write_text("{}")  # Ray then queries no cloud metadata service
    ray = str(Path(sys.executable).with_name("ray"))
    if host:
        wait_for(folder / "node-0", START_SECONDS)
    else:  # The other hosts find the token in the home directory that they share.
        subprocess.run([ray, "get-auth-token", "--generate"], stdout=subprocess.DEVNULL, check=True)
    role = ["--address", address] if host else ["--head", "--port", str(PORT), "--include-dashboard=false"]
    own = ["--node-ip-address", f"10.77.0.{host + 1}", "--num-cpus", str(job.cpus)]
    command = [ray, "start", *role, *own, "--disable-usage-stats"]
    subprocess.run([*command, "--object-store-memory", str(2**27)], stdout=sys.stderr, check=True)
    (folder / f"node-{host}").touch()
    if host:
        is_lost = job.runner == "large_state" and host == job.hosts - 1
        wait_for(folder / (large_state.LOSS_FILE if is_lost else "done"), float("inf"))
        return None
    for node in range(job.hosts):
        wait_for(folder / f"node-{node}", START_SECONDS)
    os.chdir("/tmp/ray")
    Path("work").mkdir()
    os.chdir("work")
    if job.runner == "large_state":
        results = large_state.train(
            job.replicas, job.width, Path("/tmp/ray/run"), address, folder / large_state.LOSS_FILE
        )
    else:
        results = drive_run(job, address)
    (folder / "done").touch()
    return results


def drive_run(job: Namespace, address: str) -> dict[str, list[float]]:
    import simdist
    from analysis.benchmarks.sides.work import BETAS, LR

    width, depth, context, heads = map(int, job.model.split(","))
    model = {"width": width, "depth": depth, "context": context, "heads": heads}
    adamw = {"optimizer": {"name": "adamw", "lr": LR, "betas": BETAS, "weight_decay": 0.0}}
    recipe = {"optimizer": {"name": "orth_dion", **RECIPE}, "compression": {"replicas": TABLES}}
    settings = {
        "steps": job.steps + 1,  # the last one also validates
        "workload": {"name": "byte_gpt", **model, "batch": 1, "validation_batches": 1},
        "mesh": {"replicas": job.replicas, "shards": job.shards},
        "engine": {"name": "ray"},
        "evaluation": {"every": 0},
    }
    timer = StepTimer(job)

    def on_step(row: Any) -> None:
        if row["step"] <= job.steps:
            timer.end_step(row["train_loss"])

    scenario = simdist.Scenario.from_dict(settings | (adamw if job.method == "adamw" else recipe))
    simdist.run(scenario, ray_address=address, on_step=on_step, progress=False)
    return timer.results


def run_gloo_rank(job: Namespace, rank: int) -> None:
    """Train with DDP or FSDP2, print the results once per host, and end the process."""
    import torch
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from analysis.benchmarks.sides.modules import Decoder
    from analysis.benchmarks.sides.work import BETAS, LR, arguments, decoder
    from simdist.optim import OrthDion

    workers = job.replicas * job.shards
    dist.init_process_group("gloo", rank=rank, world_size=workers)
    task: Any = decoder(arguments(__doc__).parse_args(["--model", job.model, "--batch", "1", f"--workers={workers}"]))
    model: Any = Decoder(task)
    if job.shards > 1:
        mesh = init_device_mesh("cpu", (job.replicas, job.shards), mesh_dim_names=("replicas", "shards"))
        replicas: Any = mesh["replicas"]
        for unit in (*model.blocks, model):
            fully_shard(unit, mesh=mesh if job.method == "adamw" else mesh["shards"])
    else:
        model = torch.nn.parallel.DistributedDataParallel(model, forward_sync_buffers=False)
        replicas = model
    optimizer: torch.optim.Optimizer = (
        torch.optim.AdamW(model.parameters(), lr=LR, betas=BETAS, weight_decay=0.0)
        if job.method == "adamw"
        else OrthDion(model, replicas=replicas, compression=TABLES, **RECIPE)
    )
    timer = StepTimer(job)
    for step in range(1, job.steps + 1):
        loss = model(task.batch(rank, step)[0])
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        total = loss.detach()
        dist.all_reduce(total)
        if rank == 0:
            timer.end_step(total.item() / workers)
        dist.barrier()
    if rank % job.cpus == 0:
        print(json.dumps(timer.results), flush=True)
    # A rank that left earlier would cut off the others' last messages, and gloo's own teardown can hang.
    Path(job.folder, f"rank-{rank}").touch()
    for other in range(workers):
        wait_for(Path(job.folder, f"rank-{other}"), START_SECONDS)
    os._exit(0)


def run_gloo_ranks(job: Namespace, host: int) -> None:
    first = host * job.cpus
    for rank in range(first + 1, first + job.cpus):
        multiprocessing.get_context("fork").Process(target=run_gloo_rank, args=(job, rank)).start()
    run_gloo_rank(job, first)


def main() -> None:
    job = Namespace(**json.loads(sys.argv[1]))
    host = int(os.environ["RANK"])
    if os.getpid() != 1:
        # All processes of the host end with this one, and Ray's folder is the host's own.
        inside = 'mkdir -p /tmp/ray "$0" && mount --bind "$0" /tmp/ray && exec "$@"'
        isolate = ["unshare", "--pid", "--kill-child", "--mount-proc", "sh", "-c", inside, f"{job.folder}/host-{host}"]
        os.execvp("unshare", [*isolate, sys.executable, *sys.argv])
    if job.runner == "gloo":
        run_gloo_ranks(job, host)
    else:
        print(json.dumps(run_ray_node(job, host)))


if __name__ == "__main__":
    main()
