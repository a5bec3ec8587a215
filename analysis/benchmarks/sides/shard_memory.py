"""Report the peak memory that a sharded model adds to a Ray actor or a real FSDP2 rank, and a step's CPU time.

Each side runs twice, and the run on a tiny model is subtracted, so that Python and torch do not count.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from analysis.benchmarks.sides.report import list_descendants, report
from simdist._src.engines.ray.jemalloc import find_preload_variables

DEPTH = 12
CONTEXT = 16
#: The second step is timed: the first is cold, and the last validates.
STEPS = 3
TINY_WIDTH = 20
CPU_PREFIX = "cpu_seconds"


def describe_llama(width: int) -> dict[str, int]:
    """Return the configuration of a Llama with the shapes of the decoder of this width."""
    return {
        "hidden_size": width,
        "intermediate_size": width * 14 // 5,
        "num_hidden_layers": DEPTH,
        "num_attention_heads": 10,
        "num_key_value_heads": 10,
        "vocab_size": 1024,
    }


def write_scenario(given: argparse.Namespace, width: int, path: Path) -> None:
    """Write a run that trains, validates, and saves a checkpoint and its final model."""
    llama = describe_llama(width)
    sizes = {"width": width, "hidden": llama["intermediate_size"], "depth": DEPTH, "heads": 10, "vocabulary": 1024}
    models: dict[str, dict[str, object]] = {
        "decoder": {"name": "decoder", **sizes},
        "llama": {"name": "transformers", "model": "llama", "config": llama},
    }
    optimizers = {"adamw": {}, "orth_dion": {"rank_fraction": 0.25}}
    scenario = {
        "steps": STEPS,
        "evaluation": {"every": 0},
        "workload": models[given.model] | {"context": CONTEXT, "batch": 1, "validation_batches": 1},
        "mesh": {"shards": given.shards},
        "optimizer": {"name": given.optimizer, "lr": 0.001, **optimizers[given.optimizer]},
        "engine": {"name": "ray", "workers_per_actor": 1, "streaming": not given.whole},
        "checkpoint": {"every": STEPS, "save_model": True},
    }
    path.write_text(json.dumps(scenario), encoding="utf-8")


def print_cpu_seconds(parent: int) -> None:
    """Print the CPU time that the process ``parent`` and those below it have used so far."""
    ticks = 0
    for pid in {parent, *list_descendants(parent)}:
        with suppress(OSError):  # the process has ended
            ticks += sum(map(int, Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[11:15]))
    print(CPU_PREFIX, ticks / os.sysconf("SC_CLK_TCK"), flush=True)


def train_with_simdist(folder: Path) -> None:
    """Run the scenario in ``folder``."""
    import simdist

    simdist.run(
        folder / "scenario.yaml", folder / "run", progress=False, on_step=lambda _: print_cpu_seconds(os.getpid())
    )


def train_with_fsdp2(width: int) -> None:
    """Train a Llama with ``torch.optim.AdamW`` as one rank under torchrun, initialized shard by shard."""
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard
    from transformers import LlamaConfig, LlamaForCausalLM

    dist.init_process_group("gloo")
    with torch.device("meta"):
        model = LlamaForCausalLM(LlamaConfig(**describe_llama(width)))
    for layer in model.model.layers:
        fully_shard(layer)
    fully_shard(model)
    model.to_empty(device="cpu")
    for x in [*(param.detach().to_local() for param in model.parameters()), *model.buffers()]:
        x.normal_(0, 0.02)
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(STEPS):
        tokens = torch.randint(256, (1, CONTEXT))
        model(tokens, labels=tokens, use_cache=False).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        dist.barrier()
        if dist.get_rank() == 0:
            print_cpu_seconds(os.getppid())
        dist.barrier()
    dist.destroy_process_group()


def measure(given: argparse.Namespace, width: int) -> tuple[int, int, float]:
    """Return the peak resident bytes of the largest worker and of their parent, and the CPU seconds of a step."""
    with tempfile.TemporaryDirectory() as folder:
        if given.model == "fsdp2":
            launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
            words = [*launcher, f"--nproc-per-node={given.shards}", "-m", __spec__.name, "rank", str(width)]
            # With glibc's defaults, FSDP2's freed buffers would triple its memory.
            environment = os.environ | find_preload_variables() | {"GLOO_SOCKET_IFNAME": "lo"}
        else:
            write_scenario(given, width, Path(folder, "scenario.yaml"))
            words = [__spec__.name, "driver", str(width), "--folder", folder]
            environment = dict(os.environ)
        peaks = {}
        log = Path(folder, "output")
        with (
            log.open("wb") as output,
            subprocess.Popen([sys.executable, "-m", *words], env=environment, stdout=output) as process,
        ):
            while process.poll() is None:
                for pid in {process.pid, *list_descendants(process.pid)}:
                    with suppress(OSError, IndexError):  # the process has ended
                        status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
                        peaks[pid] = 1024 * int(status.split("VmHWM:")[1].split()[0])
                time.sleep(0.1)
        lines = log.read_text(encoding="utf-8").splitlines()
    if process.returncode:
        raise RuntimeError(f"the run ended with status {process.returncode}")
    driver = peaks.pop(process.pid)
    seconds = [float(line.split()[1]) for line in lines if line.startswith(CPU_PREFIX)]
    return max(peaks.values()), driver, seconds[1] - seconds[0]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("model", choices=["decoder", "llama", "fsdp2", "rank", "driver"])
    parser.add_argument("width", type=int)
    parser.add_argument("--shards", type=int, default=4)
    parser.add_argument("--optimizer", choices=["adamw", "orth_dion"], default="adamw")
    parser.add_argument("--whole", action="store_true", help="gather the whole model")
    parser.add_argument("--folder", type=Path, help="the driver's scenario and results")
    given = parser.parse_args()
    if given.model == "driver":
        train_with_simdist(given.folder)
        return
    if given.model == "rank":
        train_with_fsdp2(given.width)
        return
    worker, driver, seconds = measure(given, given.width)
    idle_worker, _, _ = measure(given, TINY_WIDTH)
    report(
        worker_bytes=worker - idle_worker,
        driver_bytes=driver,
        idle_worker_bytes=idle_worker,
        step_cpu_seconds=seconds,
    )


if __name__ == "__main__":
    main()
