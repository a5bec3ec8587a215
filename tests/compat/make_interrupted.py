"""Write interrupted runs with the code of a release, and the losses that it reaches without interruption.

    PYTHONPATH=build/release:. python tests/compat/make_interrupted.py build/fixtures/COMMIT [CASE ...]

Run ``make_corpora.py`` first. Without cases, this writes every one that the version supports, except
``CONTINUED_RUNS``. In the cases for the oldest formats, gradients have no noise except on text, so that losses do not
depend on how a version draws batches.
"""

import json
import shutil
import signal
import sys
from contextlib import chdir, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

import pandas as pd

import simdist
from simdist._src.runs.runner import run
from simdist._src.runs.storage.recorder import Recorder
from simdist.errors import InputError
from tests.compat.archives import locate_fixtures
from tests.compat.make_corpora import CORPORA, VOCABULARY
from tests.compat.make_folders import BUCKETS, LARGE, SCHEDULE_RUNS, anonymize

INTERRUPT_AT = 3
TOTALS = ("steps", "sent_bytes_total", "simulated_seconds")
BASE = {
    "steps": 7,
    "workload": {"name": "teacher", "rows": 12, "columns": 8, "noise": 0.0, "heterogeneity": 0.1},
    "optimizer": {"name": "adamw", "lr": 0.02},
    "mesh": {"replicas": 2},
    "engine": {"name": "inline"},
}
OPTIMIZERS = {
    **{
        name: {}
        for name in ("adamw", "sgd", "lion", "signum", "muon", "muon_bp", "normuon", "numuon", "dion2", "dion3")
    },
    **{name: {"rank": 4} for name in ("dion", "orth_dion", "ada_orth_dion", "adadion_v1", "adadion_v2", "adadion_v3")},
    "ef21_muon": {"rank": 4},
    "onebit_adam": {"warmup_steps": 2},
    "torch.optim:RMSprop": {},
}
COMPRESSIONS = {"majority_vote": {}, "error_feedback": {}, "demo": {}, "ef21": {}, "powersgd": {"rank": 1}}
MESHES = {"ddp": {"replicas": 2}, "fsdp": {"shards": 2}}
TEXT = {"name": "byte_gpt", "width": 4, "heads": 1, "depth": 1, "context": 4, "batch": 2, "validation_batches": 1} | {
    "corpus": "file:tests/compat/fixtures/corpus"
}
MODULE_NAMES = {"model": "Model", "loss": "compute_loss", "dataset": "make_dataset"}
MODULE = {"name": "module", "batch": 2, "validation_batches": 1} | {
    key: f"tests.compat.reordered_model:{name}" for key, name in MODULE_NAMES.items()
}
LANGUAGE_MODEL = {"name": "transformers", "context": 4, "batch": 2, "validation_batches": 1, "corpus": TEXT["corpus"]}
GPT_NEOX = LANGUAGE_MODEL | {
    "model": "gpt_neox",
    "config": {"hidden_size": 4, "intermediate_size": 4, "num_hidden_layers": 1, "num_attention_heads": 2}
    | {"initializer_range": 0.5, "tie_word_embeddings": True},
    "split": {"*query_key_value.weight": 3},
}
BART = LANGUAGE_MODEL | {
    "model": "bart",
    "config": {"d_model": 4, "decoder_layers": 1, "decoder_attention_heads": 1, "decoder_ffn_dim": 4}
    | {"max_position_embeddings": 4, "dropout": 0.0},
}
#: Configurations that leave values to be derived, in folders whose names do not reveal the model type.
FOLDER_MODEL = LANGUAGE_MODEL | {"tokenizer": "bytes"}
MODELS = "./tests/compat/fixtures/models"
#: Workloads from which 2592e72 and 57853e25 build different models.
RESOLVED_DIFFERENTLY = {
    "folder-width": FOLDER_MODEL | {"model": f"{MODELS}/first", "config": {"hidden_size": 4}},
    "folder-seq2seq": FOLDER_MODEL | {"model": f"{MODELS}/second"},
    # The shapes agree, but only 2592e72 derives sliding-window layers from the override.
    "folder-window": FOLDER_MODEL
    | {"model": f"{MODELS}/third", "config": {"use_sliding_window": True, "sliding_window": 2}},
}
LORA = FOLDER_MODEL | {
    "model": f"{MODELS}/first",
    "config": {"max_position_embeddings": 32},
    "context": 32,
    "corpus": "file:tests/compat/fixtures/chat.jsonl",
    "lora": {"rank": 2, "target_modules": ["q_proj", "v_proj"]},
}
#: The compressors by role keep residuals, and the codecs round stochastically.
RECIPE = {
    "workload": TEXT,
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 1, "form": "momentum", "factor_codec": "int4(bucket=8)"},
    "compression": {
        "replicas": {
            "groups": {"embedding": "touched_rows(codec=int4)", "head": "error_feedback(codec=int4)", "*": "bf16"}
        }
    },
    # Rounding differences between processors are then too small to change a quantized value.
    "dtype": "float64",
}
#: Each of two actors writes the state of one replica. They share the files of the table, and have their own residuals.
RAY_DATAFLOW = {
    "steps": 9,  # actors run ahead of the driver, so the checkpoint is of step 5
    "workload": MODULE | {key: f"tests.compat.table_model:{name}" for key, name in MODULE_NAMES.items()},
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 1},
    "mesh": {"replicas": 2, "shards": 2, "one_hop": True},
    "overlap": {"policy": "dataflow", "buckets": 2},
    "engine": {"name": "ray", "actors": 2},
    "dtype": "float64",
}
#: The shards pad a stack of two matrices with zero matrices. ``finished/`` keeps the uninterrupted runs of these cases.
PADDED = {
    "workload": BASE["workload"] | {"matrices": 2, "noise": 0.1},
    "optimizer": {"name": "orth_dion", "lr": 0.02, "rank": 2},
    "checkpoint": {"save_model": True},
    "dtype": "float64",
}
PADDED_RUNS = {
    "padded-fsdp": PADDED | {"mesh": {"shards": 8}},
    "padded-hsdp": PADDED | {"mesh": {"replicas": 2, "shards": 4}},
    "padded-stochastic": PADDED | {"mesh": {"replicas": 2, "shards": 4}, "wire": {"factors": "int8(bucket=8)"}},
    # Each actor writes one worker's state, with its shard of the table as a separate file.
    "padded-ray": PADDED
    | {
        "steps": RAY_DATAFLOW["steps"],
        "workload": RAY_DATAFLOW["workload"] | {"model": "tests.compat.long_table_model:LongTableModel"},
        "mesh": {"shards": 4},
        "engine": {"name": "ray", "actors": 4},
    },
}
#: Release 0.7.0 sent no padding, but kept it in the optimizer's state.
UNSENT_PADDING_RUNS = {
    **PADDED_RUNS,
    **{
        f"padded-{name}": PADDED_RUNS["padded-hsdp"] | {"optimizer": {"name": name, "lr": 0.02, **OPTIMIZERS[name]}}
        for name in ("muon", "normuon", "dion", "dion2", "ada_orth_dion", "adadion_v2")
    },
    "padded-stacked": PADDED_RUNS["padded-hsdp"] | {"engine": {"name": "stacked"}},
}
#: Since release 0.8.0, the same scenarios store no padding, so that the shards' states differ in size.
UNPADDED_RUNS = {f"un{name}": settings for name, settings in UNSENT_PADDING_RUNS.items()}
#: Interrupted runs of an earlier release, which a later one continues for a step. They keep settings of the former.
CONTINUED_RUNS = {"continued-large": "11979342/large", "continued-padded": "11979342/padded-hsdp"}
LAYOUTS = {
    "dtype": "float64",
    "workload": {
        "name": "module",
        "model": "tests.compat.layout_model:LayoutModel",
        "dataset": "tests.compat.layout_model:make_data",
        "loss": "torch.nn.functional:cross_entropy",
        "batch": 4,
        "split": {"fused": 2},
    },
    "optimizer": {"name": "normuon", "lr": 0.1},
}
#: Until release 0.9.0, no forward pass showed the layouts of the weights.
LAYOUT_RUNS = {
    "layouts-fsdp": LAYOUTS | {"mesh": {"shards": 2}},
    "layouts-event": LAYOUTS | {"schedule": {"name": "gossip"}, "engine": {"lockstep": False}},
}
#: Its matmuls are too small for oneDNN, whose 16-bit results depend on the processor.
DECODER = {"name": "decoder", "width": 8, "depth": 1, "heads": 2, "hidden": 8, "context": 4, "batch": 2} | {
    "vocabulary": VOCABULARY,
    "corpus": f"file:{CORPORA}/shards",
}
RAW_TOKENS = DECODER | {"corpus": f"file:{CORPORA}/raw", "format": "uint16"}
TEXT_ROWS = {
    "name": "transformers",
    "model": "llama",
    "config": {"hidden_size": 8, "intermediate_size": 4, "num_hidden_layers": 1, "initializer_range": 0.5}
    | {"num_attention_heads": 2, "num_key_value_heads": 2, "vocab_size": VOCABULARY},
    "tokenizer": f"./{CORPORA}/tokenizer",
    "corpus": f"file:{CORPORA}/rows.jsonl",
    "context": 4,
    "batch": 2,
}
#: Runs whose losses show the order of the data, the validation set and the precision. Their inputs are in the archive.
CORPUS_RUNS = {
    "corpus-shards": {"workload": DECODER},
    "corpus-raw": {"workload": RAW_TOKENS},
    "corpus-partition": {"workload": RAW_TOKENS | {"partition": {"name": "file"}}},
    "corpus-rows": {"workload": TEXT_ROWS},
    **{
        f"precision-{dtype}": {"workload": DECODER, "mesh": {"shards": 2}, "precision": {"param_dtype": dtype}}
        for dtype in ("bfloat16", "float16")
    },
}
#: What release 0.10.0 first stored: float32 averages of 16-bit weights, the whole base of SAM, and listed checkpoints.
NEW_STATE_RUNS = {
    "bfloat16-averages": {"dtype": "bfloat16", "optimizer": {"name": "adamw", "lr": 0.02, "weight_decay": 0.1}},
    "sam": {"optimizer": {"name": "sam", "lr": 0.02, "base": {"name": "muon"}}},
    "checkpoint-at": {"checkpoint": {"at": [2, 5]}},
}
CASES = {
    **CORPUS_RUNS,
    **NEW_STATE_RUNS,
    **LAYOUT_RUNS,
    **{
        f"{name.rpartition(':')[2]}-{kind}": {"optimizer": {"name": name, "lr": 0.02, **keys}, "mesh": mesh}
        for name, keys in OPTIMIZERS.items()
        for kind, mesh in MESHES.items()
    },
    **{
        f"{name}-{kind}": {"compression": {axis: {"name": name, **keys} for axis in mesh}, "mesh": mesh}
        for name, keys in COMPRESSIONS.items()
        for kind, mesh in MESHES.items()
    },
    "powersgd-alternate": {"compression": {"replicas": {"name": "powersgd", "rank": 1, "alternate": True}}},
    "powersgd-threshold": {"compression": {"replicas": {"name": "powersgd", "rank": 3, "alternate": True}}},
    "adadion_v3-narrow": {"optimizer": {"name": "adadion_v3", "lr": 0.02, "rank": 10}},
    "dion-fraction": {"optimizer": {"name": "dion", "lr": 0.02, "rank_fraction": 0.3}},
    **{
        f"module-{name}": {"workload": MODULE, "optimizer": {"name": name, "lr": 0.02}, "mesh": {"shards": 2}}
        for name in ("adamw", "muon")
    },
    "corpus": {"workload": TEXT, "mesh": {"replicas": 1}},
    "gpt_neox": {"workload": GPT_NEOX, "optimizer": {"name": "muon", "lr": 0.1}, "mesh": {"replicas": 1}},
    "bart": {"workload": BART, "mesh": {"replicas": 1}},
    **{name: {"workload": workload, "mesh": {"replicas": 1}} for name, workload in RESOLVED_DIFFERENTLY.items()},
    "lora-chat": {"workload": LORA, "schedule": {"name": "diloco", "every": 2}},
    "zero1-recipe": RECIPE | {"mesh": {"replicas": 2, "shards": 2, "sharding": "optimizer"}},
    "ray-dataflow": RAY_DATAFLOW,
    "large": LARGE,
    "buckets": {key: BUCKETS[key] for key in ("optimizer", "compute", "overlap")}
    | {"workload": BASE["workload"] | {"matrices": 7}},
    "stacked": {"engine": {"name": "stacked"}, "mesh": {"replicas": 2, "shards": 2}},
    "diloco": {"schedule": {"name": "diloco", "every": 2}},
    "sparseloco": {"schedule": {"name": "sparseloco", "every": 2}},
    "subspace": {"schedule": {"name": "subspace"}, "workload": TEXT | {"depth": 2}, "mesh": {"stages": 2}},
    "gossip": {"schedule": {"name": "gossip"}},
    "async_server": {"schedule": {"name": "async_server"}, "mesh": {"replicas": 3}},
    **{f"noisy-{name}": scenario for name, scenario in SCHEDULE_RUNS.items()},
    **UNSENT_PADDING_RUNS,
    **UNPADDED_RUNS,
}


def clean_folder(folder):
    """Remove the machine's paths and names from a run's folder, and the files that no test reads."""
    summary = folder / "summary.json"
    summary.write_text(summary.read_text().replace(str(folder.resolve()), folder.name))
    for path in (*folder.rglob("*.json"), folder / "scenario.yaml"):
        path.write_text(path.read_text().replace(f"file:{Path.cwd()}/", "file:").replace(f"{Path.cwd()}/", "./"))
    anonymize(folder / "environment.json", str(Path.cwd()))
    for name in ("trace.json", ".lock"):
        (folder / name).unlink(missing_ok=True)


@contextmanager
def interrupt_after(step):
    """Press Ctrl-C once the run inside this block has recorded ``step``."""

    record_step = Recorder.step

    def interrupt(recorder, row):
        record_step(recorder, row)
        if row["step"] == step:
            signal.raise_signal(signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    with (
        patch.object(Recorder, "step", interrupt),
        patch("sys.argv", ["make_interrupted.py"]),
        suppress(KeyboardInterrupt),
    ):
        yield


def write_case(folder, settings):
    """Write one interrupted run, with the uninterrupted run's training losses in ``losses.json``.

    ``totals.json`` has that run's bytes and simulated time, and ``val_losses.json`` its validation losses by step.
    """
    scenario = simdist.Scenario.from_dict({**BASE, **settings})
    steps = pd.read_parquet(run(scenario, folder, False) / "steps.parquet")
    totals = json.loads((folder / "summary.json").read_text())
    if folder.name in UNSENT_PADDING_RUNS | UNPADDED_RUNS:
        clean_folder(folder)
        shutil.copytree(folder, folder.parents[1] / "finished" / folder.name)
    shutil.rmtree(folder)
    with interrupt_after(INTERRUPT_AT):
        run(scenario, folder, False)
    (folder / "losses.json").write_text(json.dumps(steps.train_loss.tolist()) + "\n")
    if folder.name in CORPUS_RUNS:
        (folder / "val_losses.json").write_text(json.dumps(steps.set_index("step").val_loss.dropna().to_dict()) + "\n")
    (folder / "totals.json").write_text(json.dumps({key: totals[key] for key in TOTALS}) + "\n")
    clean_folder(folder)


def continue_case(folder, source):
    """Resume a copy of an earlier release's interrupted run, and interrupt it again after one step.

    ``totals.json`` gets what this release reaches, because it times the earlier steps by its own model.
    """
    release, _, name = source.partition("/")
    shutil.copytree(locate_fixtures(release) / "interrupted" / name, folder)
    with interrupt_after(INTERRUPT_AT + 1):
        simdist.resume(folder, progress=False)
    with TemporaryDirectory() as scratch:
        totals = simdist.resume(shutil.copytree(folder, Path(scratch, name)), progress=False).summary
    (folder / "totals.json").write_text(json.dumps({key: totals[key] for key in TOTALS}) + "\n")
    clean_folder(folder)


def main(fixtures, *names):
    for name in names or CASES:
        if name in CONTINUED_RUNS:
            continue_case(Path(fixtures, "interrupted", name), CONTINUED_RUNS[name])
            continue
        try:
            folder = Path(fixtures, "interrupted", name).resolve()
            with chdir(fixtures if name in CORPUS_RUNS else "."):
                write_case(folder, CASES[name])
        except InputError as error:
            if names:
                raise
            print(f"skipped {name}: {error}")


if __name__ == "__main__":
    main(*sys.argv[1:])
