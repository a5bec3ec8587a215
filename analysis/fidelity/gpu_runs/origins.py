"""Rebuild the tables of measured runs from clones of their origins.

README.md credits the origins, and lists what is assumed where they are silent.
"""

from __future__ import annotations

import argparse
import io
import re
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeAlias

import pandas as pd

Row: TypeAlias = dict[str, Any]
#: Returns the text of a file at an origin's commit.
Reader: TypeAlias = Callable[[str], str]

_DEFAULTS: Row = {
    **dict.fromkeys(("group", "head_dim", "experts", "active_experts", "grad_dtype", "reserved_gib", "allocated_gib")),
    **dict.fromkeys(("microbatch", "tp", "pp", "cp", "vp", "ep", "zero"), 1),
    "status": "ok",
    "device": "h100",
    "device_gb": 80,
    "nic_gbit": 400,
    "checkpointing": "none",
    "precision": "bf16",
}
_LLAMA: Row = {"mlp": "swiglu", "positions": "rotary", "tied": 0, "vocabulary": 128256}
_GPT: Row = {"mlp": "gelu", "positions": "learned", "tied": 1}


def _describe_shape(width: int, depth: int, heads: int, kv_heads: int, hidden: int) -> Row:
    return {"width": width, "depth": depth, "heads": heads, "kv_heads": kv_heads, "hidden": hidden}


def read_markdown_tables(text: str) -> list[pd.DataFrame]:
    """Return the tables of a Markdown text, with text cells."""
    tables = []
    for block in re.findall(r"(?:^\|.*\n?)+", text, re.MULTILINE):
        header, _, *rows = ([cell.strip() for cell in line.strip(" |").split("|")] for line in block.splitlines())
        tables.append(pd.DataFrame(rows, columns=header))
    return tables


#: The name and MLP size of each model that is used, by width.
_NANOTRON_MODELS = {2048: ("1.34G", 8192), 4096: ("8.86G", 14336), 8192: ("80G", 28672), 16384: ("469G", 53248)}
#: The source repeated the pipelines of earlier jobs after a fix.
_FIRST_PIPELINE_JOB = 14097150
#: Runs whose own all-reduce test gave fewer GB/s had a faulty network.
_MIN_ALL_REDUCE = 100


def read_nanotron(read: Reader) -> Iterator[Row]:
    """Yield the Ultra-Scale Playbook's runs that ended or ran out of memory, in the order of their jobs."""
    runs = pd.read_csv(io.StringIO(read("validation_scripts/huggingface_data/bench_final2_mfu2.csv")))
    runs = runs[runs.status.isin(("Success", "OOM")) & runs.hidden_size.isin(_NANOTRON_MODELS)]
    runs = runs[(runs.vocab_size == 2**17) & ~(runs["AllReduce (GB/s)"] < _MIN_ALL_REDUCE)]
    for run in runs[(runs.pp == 1) | (runs.job_id >= _FIRST_PIPELINE_JOB)].sort_values("job_id").to_dict("records"):
        model, hidden = _NANOTRON_MODELS[run["hidden_size"]]
        is_grouped = run["name"].endswith("_gqa8")
        model += "-gqa8" * is_grouped
        heads = int(run["num_heads"])
        dp, tp, pp, batch, count, zero = (
            int(run[key]) for key in ("dp", "tp", "pp", "mbs", "batch_accum", "zero_stage")
        )
        gpus = dp * tp * pp
        sequences = dp * batch * count
        has_ended = run["status"] == "Success"
        yield {
            **_LLAMA,
            **_describe_shape(run["hidden_size"], run["num_layers"], heads, 8 if is_grouped else heads, hidden),
            "gpus": gpus,
            "dp": dp,
            "tp": tp,
            "pp": pp,
            "microbatch": batch,
            "accumulate": count,
            "zero": zero,
            "id": f"nanotron-{model}-dp{dp}-tp{tp}-pp{pp}-mb{batch}x{count}-z{zero}",
            "group": f"{model}/{gpus}gpus/batch{sequences}",
            "status": "ok" if has_ended else "oom",
            "framework": "nanotron",
            "vocabulary": run["vocab_size"],
            "tied": int(model == "1.34G"),
            "context": run["seq_len"],
            "grad_dtype": "fp32",
            "step_seconds": sequences * run["seq_len"] / gpus / run["tok/s/gpu"] if has_ended else None,
            # Only one rank reports its memory, which does not stand for other stages.
            "reserved_gib": run["Mem Res (GB)"] if has_ended and pp == 1 else None,
        }


#: The width, depth and heads of each model that is used.
_MPT_MODELS = {
    "125m": (768, 12, 12),
    "350m": (1024, 24, 16),
    "1b": (2048, 24, 16),
    "3b": (2560, 32, 20),
    "7b": (4096, 32, 32),
    "30b": (7168, 48, 56),
}


def read_mosaicml(read: Reader) -> Iterator[Row]:
    """Yield MPT's runs, except those in bfloat16 at 2,048 tokens, which are among the other published runs."""
    for run in pd.concat(read_markdown_tables(read("scripts/train/benchmarking/README.md"))).to_dict("records"):
        context = int(run["SeqLen (T)"])
        precision = run["Precision"].removeprefix("amp_")
        if run["Model"] not in _MPT_MODELS or (context, precision) == (2048, "bf16"):
            continue
        width, depth, heads = _MPT_MODELS[run["Model"]]
        device, memory = run["GPU"].removesuffix("gb").split("_")
        gpus = int(run["# GPUs"])
        yield {
            **_GPT,
            **_describe_shape(width, depth, heads, heads, 4 * width),
            **({"nic_gbit": 200, "grad_dtype": "bf16"} if device == "a100" else {"grad_dtype": "fp32"}),
            "device": device,
            "device_gb": int(memory),
            "gpus": gpus,
            "dp": gpus,
            "zero": 3,
            "id": f"mosaic-{run['Model']}-{run['GPU']}-{gpus}gpus-ctx{context}-{precision}",
            "framework": "composer-fsdp1",
            "vocabulary": 50368,
            "context": context,
            "microbatch": int(run["MicroBatchSize"]),
            "accumulate": int(run["GradAccum"]),
            "checkpointing": "full" if run["Activation Checkpointing"] == "True" else "none",
            "precision": precision,
            "step_seconds": int(run["GlobalBatchSize (T)"]) / int(run["Throughput (T/s)"]),
        }


#: The file, shape and context of each model that is used.
_NEMO_MODELS = {
    "llama3-8b": ("llama3.1/README_8b.md", _LLAMA | _describe_shape(4096, 32, 32, 8, 14336), 8192),
    "llama3-70b": ("llama3.1/README_70b.md", _LLAMA | _describe_shape(8192, 80, 64, 8, 28672), 8192),
    "nemotron4-340b": (
        "nemotron/README_340b.md",
        _LLAMA | _describe_shape(18432, 96, 96, 8, 73728) | {"mlp": "gelu", "vocabulary": 256000},
        4096,
    ),
    "gpt3-175b": (
        "nemo_megatron/README_175b.md",
        _GPT | _describe_shape(12288, 96, 96, 96, 49152) | {"vocabulary": 51200},
        2048,
    ),
}


def read_nemo(read: Reader) -> Iterator[Row]:
    """Yield NVIDIA's runs, whose tables have the layout in their corner and a column for each GPU count."""
    for model, (path, shape, context) in _NEMO_MODELS.items():
        for table in read_markdown_tables(read(path)):
            corner, *columns = table.columns
            sizes = {key.lower(): int(size) for key, size in re.findall(r"\b([TPCV]P|MBS)=(\d+)", corner)}
            batch = sizes.pop("mbs")
            precision = "fp8" if "FP8" in corner else "bf16"
            for column in columns:
                gpus, sequences = map(int, re.findall(r"(\d+)x H100.*GBS=(\d+)", column)[0])
                dp = gpus // (sizes["tp"] * sizes["pp"] * sizes.get("cp", 1))
                yield {
                    **shape,
                    **sizes,
                    "gpus": gpus,
                    "dp": dp,
                    "microbatch": batch,
                    "accumulate": sequences // (dp * batch),
                    "id": f"dgxc-{model}-{gpus}gpus-{precision}",
                    "framework": "nemo",
                    "context": context,
                    "precision": precision,
                    "step_seconds": float(table[column].iloc[0]),
                }


_SIMUMAX_MODELS = {"llama3_70b": (8192, 64, 8, 28672), "llama3_405b": (16384, 128, 16, 53248)}


def read_simumax(read: Reader) -> Iterator[Row]:
    """Yield SimuMax's measurements of shortened Llama models, whose names give their layouts."""
    (table,) = read_markdown_tables(read("docs/b200/b200_release_v1.2_summary.md"))
    for run in table.to_dict("records"):
        name = run["case"].removesuffix("_cef")
        for model, (width, heads, kv_heads, hidden) in _SIMUMAX_MODELS.items():
            if not name.startswith(model):
                continue
            sizes = {key: int(size) for key, size in re.findall(r"_([a-z]+)(\d+)", name.removeprefix(model))}
            yield {
                **_LLAMA,
                **_describe_shape(width, sizes["l"], heads, kv_heads, hidden),
                **{key: sizes.get(key, 1) for key in ("dp", "tp", "pp", "cp")},
                "device": "b200",
                "device_gb": 180,
                "gpus": 8,
                "grad_dtype": "fp32",
                "id": f"simumax-{name}",
                "framework": "megatron",
                "context": sizes.get("seq", 4096),
                "accumulate": sizes["mbc"],
                "step_seconds": float(run["real ms"]) / 1000,
                "allocated_gib": float(run["real alloc GiB"]),
            }


class Origin(NamedTuple):
    """A GitHub repository at a commit, and the function that reads its runs."""

    repository: str
    commit: str
    read_runs: Callable[[Reader], Iterator[Row]]


ORIGINS = {
    "nanotron": Origin("gkarfakis19/Rapid-LLM", "317a2cbd54ae", read_nanotron),
    "mosaicml_context": Origin("mosaicml/llm-foundry", "8c8dd48f7216", read_mosaicml),
    "nvidia_dgxc": Origin("NVIDIA/dgxc-benchmarking", "143b90dd91f9", read_nemo),
    "simumax_b200": Origin("MooreThreads/SimuMax", "4dcaae513ba7", read_simumax),
}


def build_table(rows: Iterator[Row]) -> pd.DataFrame:
    """Return a table with all columns, and with the last of any repeated runs."""
    return pd.DataFrame([_DEFAULTS | row for row in rows]).drop_duplicates("id", keep="last")


def _read_file(clone: Path, commit: str, path: str) -> str:
    return subprocess.check_output(["git", "-C", str(clone), "show", f"{commit}:{path}"], encoding="utf-8")


def main() -> None:
    """Write a CSV file for each origin."""
    parser = argparse.ArgumentParser(prog="python -m analysis.fidelity.gpu_runs.origins", description=__doc__)
    repositories = ", ".join(origin.repository for origin in ORIGINS.values())
    parser.add_argument("clones", type=Path, help=f"a folder with git clones of {repositories}")
    parser.add_argument("folder", type=Path, help="where to write the tables")
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    for name, origin in ORIGINS.items():
        clone = options.clones / origin.repository.partition("/")[2]
        table = build_table(origin.read_runs(partial(_read_file, clone, origin.commit)))
        table.to_csv(options.folder / f"{name}.csv", index=False)
        print(f"{name}.csv: {len(table)} runs")


if __name__ == "__main__":
    main()
