"""Copy the examples that a release's docs offer, as a user would, and record their results under that release.

    PYTHONPATH=build/release python tests/compat/make_examples.py build/fixtures/COMMIT

This writes ``examples/`` and ``examples.json`` in that folder. List an example that no release has yet under
``unreleased``, write it with ``PYTHONPATH=.``, and pack ``unreleased`` like a commit.
"""

import importlib
import json
import re
import sys
import tempfile
from pathlib import Path

import simdist
from simdist.settings.registry import load_file

FIXTURES = Path(__file__).resolve().parent / "fixtures"
#: ``@Name`` stands for a class of the copy. Without noise, losses do not depend on how a release draws batches.
BASE = {
    "steps": 6,
    "workload": {"name": "teacher", "rows": 12, "columns": 8, "matrices": 2, "noise": 0.0, "heterogeneity": 0.1},
    "optimizer": {"name": "sgd", "lr": 0.05},
    "mesh": {"replicas": 4},
    "engine": {"name": "inline"},
}
RESULTS = ("steps", "final_train_loss", "final_val_loss", "sent_bytes_total")
HSDP = {"mesh": {"replicas": 2, "shards": 2}}
TEXT = {"width": 8, "heads": 2, "depth": 2, "context": 4, "batch": 2, "validation_batches": 1}
TEXT |= {"corpus": f"file:{FIXTURES / 'corpus'}"}
MODEL = FIXTURES.with_name("reordered_model.py")
MODULE = {"model": f"{MODEL}:Model", "loss": f"{MODEL}:compute_loss", "dataset": f"{MODEL}:make_dataset", "batch": 2}
DIGITS = {"name": "digits", "hidden": 8, "depth": 1, "batch": 4, "partition": "iid"}
DECODER = TEXT | {"name": "@Decoder", "hidden": 8, "vocabulary": 256}


def use_schedule(name, **settings):
    return {"schedule": {"name": name, **settings}}


def use_optimizer(name):
    return HSDP | {"optimizer": {"name": name, "lr": 0.02}}


def use_compression(name, **settings):
    return {"compression": {"replicas": {"name": name, **settings}}}


def use_codec(name):
    return {"wire": {"grads": name}}


LION = use_optimizer("@Lion")
ERROR_FEEDBACK = HSDP | use_compression("@ErrorFeedback")
POWERSGD = use_compression("@PowerSGD", rank=1)
TEACHER = {"workload": BASE["workload"] | {"name": "@Teacher"}}
MODULE_WORKLOAD = HSDP | {"workload": MODULE | {"name": "@ModuleWorkload"}}
SPLIT_DECODER = use_schedule("pipeline") | {"workload": DECODER, "mesh": {"stages": 2}}
ASYNC_SERVER = use_schedule("@AsyncServer")
GOSSIP = use_schedule("@Gossip")
DILOCO = HSDP | use_schedule("@DiLoCo", every=2)
#: The file's own ``scenario()``, for two steps.
OWN_SCENARIO = "own scenario"
#: Files without a class that a scenario can name, and the file that uses each. One copy holds both.
USERS = {
    "simdist/optimizers/whole_matrices.py": "simdist/optimizers/muon.py",
    "simdist/workloads/decoder_task.py": "simdist/workloads/decoder.py",
    "simdist/workloads/module_adapter/module_task.py": "simdist/workloads/user_module.py",
}

FIRST_GUIDES = {
    "simdist/optimizers/lion.py": LION,
    "simdist/optimizers/whole_matrices.py": use_optimizer("@Muon"),
    "simdist/codecs/casts.py": use_codec("@BFloat16"),
    "simdist/codecs/sign.py": use_codec("@Sign"),
    "simdist/communication/plans/direct.py": {"network": {"topology": "star", "collectives": "@Direct"}},
    "simdist/network/star.py": {"network": {"topology": "@Star"}},
    "simdist/workloads/teacher.py": TEACHER,
    "simdist/schedules/async_server.py": ASYNC_SERVER,
}
CUSTOM_SCENARIOS = {
    "scenarios/custom_aggregation.py": use_compression("@MedianClipping"),
    "scenarios/custom_codec.py": use_codec("@Ternary"),
    "scenarios/custom_model.py": OWN_SCENARIO,
    "scenarios/custom_optimizer.py": use_optimizer("@NormalizedMomentum"),
    "scenarios/custom_schedule.py": HSDP | use_schedule("@PostLocal", together=1, every=2),
    "scenarios/custom_topology.py": {"network": {"topology": "@Dumbbell", "collectives": "@OneShot"}},
}
LATER_GUIDES = {
    "simdist/optimizers/lion.py": LION,
    "simdist/workloads/synthetic_regression.py": TEACHER,
    "simdist/workloads/module_adapter/module_task.py": MODULE_WORKLOAD,
    "simdist/schedules/async_server.py": ASYNC_SERVER,
    "simdist/schedules/decentralized/gossip.py": GOSSIP,
    "simdist/schedules/federated/fedprox.py": use_schedule("@FedProx", every=3),
    "simdist/schedules/federated/scaffold.py": use_schedule("@Scaffold", every=2),
    "simdist/schedules/local/slowmo.py": HSDP | use_schedule("@SlowMo", every=2),
    **{f"scenarios/{name}.py": OWN_SCENARIO for name in ("fedbr", "fedimpro", "sfprompt", "scripts/orth_dion")},
}
FOURTH_GUIDES = {
    **LATER_GUIDES,
    **CUSTOM_SCENARIOS,
    **{f"scenarios/{name}.py": OWN_SCENARIO for name in ("federated_pca", "federated_pgd", "saf_mesa")},
    "simdist/codecs/threshold.py": use_codec("@Threshold"),
    "simdist/contrib/fsgld.py": use_schedule("@FSGLD", every=1, clients=2)
    | {"workload": DIGITS, "mesh": {"replicas": 2}},
    "simdist/contrib/proxskip.py": use_schedule("@ProxSkip", probability=0.5),
    "simdist/workloads/decoder_task.py": SPLIT_DECODER,
}
OFTEN_CHANGED = {
    path: FOURTH_GUIDES[path]
    for path in FOURTH_GUIDES
    if Path(path).stem in ("module_task", "async_server", "decoder_task")
}
ORTH_DION = {"optimizer": {"name": "@SimpleOrthDion", "lr": 0.02, "rank": 2}}
#: By release and file: the changes to BASE that train with the copy.
EXAMPLES = {
    "b096ffa": {
        **FIRST_GUIDES,
        **{path: CUSTOM_SCENARIOS[path] for path in ("scenarios/custom_model.py", "scenarios/custom_optimizer.py")},
        "simdist/compression/error_feedback.py": ERROR_FEEDBACK,
        "simdist/schedules/every_step.py": HSDP | use_schedule("@EveryStep"),
    },
    "2592e72": {
        **FIRST_GUIDES,
        **CUSTOM_SCENARIOS,
        "simdist/aggregation/error_feedback.py": ERROR_FEEDBACK,
        "simdist/aggregation/krum.py": use_compression("@Krum") | {"mesh": {"replicas": 5}},
        "simdist/aggregation/powersgd.py": POWERSGD,
        "simdist/schedules/diloco.py": DILOCO,
        "simdist/schedules/gossip.py": GOSSIP,
        "simdist/tracking/tensorboard.py": {"track": "@TensorBoard"},
        "simdist/workloads/module.py": MODULE_WORKLOAD,
    },
    "57853e25": {
        **LATER_GUIDES,
        **CUSTOM_SCENARIOS,
        "simdist/aggregation/error_feedback.py": ERROR_FEEDBACK,
        "simdist/aggregation/powersgd.py": POWERSGD,
        "simdist/optimizers/dog.py": use_optimizer("@DoG"),
        # The guides did not link these three. They use helpers that 0.3.0 removed.
        "simdist/optimizers/muon.py": use_optimizer("@Muon"),
        "simdist/schedules/local/muloco.py": use_schedule("@MuLoCo", every=2) | use_optimizer("muon"),
        "simdist/schedules/pipeline/async_mesh.py": use_schedule("@AsyncMesh") | {"mesh": {"replicas": 2, "stages": 2}},
        "simdist/schedules/decentralized/noloco.py": use_schedule("@NoLoCo", every=2),
        "simdist/schedules/federated/delta_sgd.py": use_schedule("@DeltaSGD", every=3),
        "simdist/schedules/local/diloco.py": DILOCO,
        "simdist/schedules/local/dipaco.py": use_schedule("@DiPaCo", every=2),
        "simdist/schedules/local/streaming_diloco.py": use_schedule("@StreamingDiLoCo", every=3, fragments=2, delay=1),
        "simdist/schedules/pipeline/subspace.py": use_schedule("@Subspace")
        | {"workload": TEXT | {"name": "byte_gpt"}, "mesh": {"stages": 2}},
        "simdist/workloads/decoder.py": SPLIT_DECODER,
    },
    "02774dd4": FOURTH_GUIDES,
    # The other examples of each later release are the same files as in the previous one.
    "f1ff3b83": {
        path: FOURTH_GUIDES[path]
        for path in FOURTH_GUIDES
        if Path(path).stem in ("module_task", "async_server", "gossip", "orth_dion", "decoder_task")
    },
    "916efbae": {
        path: FOURTH_GUIDES[path]
        for path in FOURTH_GUIDES
        if path in CUSTOM_SCENARIOS
        or Path(path).stem in ("module_task", "async_server", "orth_dion", "decoder_task", "saf_mesa", "fsgld")
    },
    "d2bd25c4": OFTEN_CHANGED | {"scenarios/custom_orth_dion.py": HSDP | ORTH_DION},
    # Two of the four shards own no matrix.
    "11979342": OFTEN_CHANGED | {"scenarios/custom_orth_dion.py": ORTH_DION | {"mesh": {"replicas": 2, "shards": 4}}},
    "a037bfff": {
        path: FOURTH_GUIDES[path]
        for path in FOURTH_GUIDES
        if Path(path).stem in ("module_task", "custom_schedule", "custom_topology")
    },
}


def locate_copy(fixtures, path):
    return fixtures / "examples" / Path(path).name


def measure(fixtures, path, folder, **overrides):
    """Train with the copy of an example in a release's folder of fixtures, and return the results."""
    file = locate_copy(fixtures, path)
    changes = EXAMPLES[fixtures.name][path]
    module = load_file(file)
    if changes == OWN_SCENARIO:
        settings = module.scenario().to_dict() | {"steps": 2, "engine": BASE["engine"]}
    else:
        settings = json.loads(json.dumps(BASE | changes | overrides).replace('"@', f'"{file}:'))
    options = {key: settings.pop(key) for key in ("track",) if key in settings}
    run = simdist.run if hasattr(simdist, "load") else importlib.import_module("simdist.running").run
    run(simdist.Scenario.from_dict(settings), folder, progress=False, **options)
    summary = json.loads((folder / "summary.json").read_text())
    return {key: summary[key] for key in RESULTS}


def copy_source(root, path):
    """Return an example's source without its registration."""
    source = (root / path).read_text("utf-8")
    if path in USERS:
        module = path.removesuffix(".py").replace("/", ".")
        imports = rf"^from (__future__|{module}) import (\([^)]*\)|.*)\n"
        both = source + "\n\n" + (root / USERS[path]).read_text("utf-8")
        source = "from __future__ import annotations\n\n" + re.sub(imports, "", both, flags=re.MULTILINE)
    return re.sub(r"^@\w+\.register\(.*\)\n", "", source, flags=re.MULTILINE)


def main(fixtures):
    root = Path(simdist.__file__).parents[1]
    results = {}
    for path in EXAMPLES[fixtures.name]:
        file = locate_copy(fixtures, path)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(copy_source(root, path), "utf-8")
        with tempfile.TemporaryDirectory() as scratch:
            results[path] = measure(fixtures, path, Path(scratch, "run"))
    lines = ",\n".join(f" {json.dumps(path)}: {json.dumps(results[path])}" for path in sorted(results))
    (fixtures / "examples.json").write_text(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).resolve())
