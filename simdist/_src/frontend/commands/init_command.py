"""``simdist init``: write a commented starter scenario or method, the examples or the docs to the current folder."""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from string import Template

from simdist._src.base.errors import InputError, suggest

FILE = Path("scenario.py")
METHOD_FILE = Path("method.py")
#: Kinds that copy a folder, for users without a source checkout.
DOCS = "docs"
EXAMPLES, FOLDER = "examples", Path("scenarios")
#: Locations of the examples in an installed package and in a source checkout.
_EXAMPLE_FOLDERS = (Path(__file__).parents[3] / "examples", Path(__file__).parents[4] / "scenarios")

#: Maps each kind to its replicas, its shards and the comment that explains the mesh.
MESHES = {
    "ddp": (4, 1, "DDP: every worker holds the whole model, and gradients are averaged across workers"),
    "fsdp": (1, 4, "FSDP: parameters are sharded across the workers and all-gathered one unit at a time"),
    "hsdp": (2, 4, "HSDP: each of two sites holds one replica, sharded across its four workers"),
    "model": (4, 1, "DDP; use replicas=1, shards=4 for FSDP, or replicas=2, shards=4 for HSDP"),
}

#: Template parts for each workload: its import, top-level definitions and the ``workload`` argument.
BUILTIN_WORKLOAD = (
    "from simdist.workloads import ByteGPT",
    "",
    """# a small decoder trained on Python's standard library; corpus="file:my.txt" uses your own text
        workload=ByteGPT(width=64, depth=2, heads=4, context=64, batch=8),""",
)
CUSTOM_WORKLOAD = (
    "from simdist.workloads import ModuleWorkload",
    '''
def make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(20, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU(), nn.Linear(64, 1))


def make_data() -> Dataset[tuple[Tensor, ...]]:
    """Return a map-style dataset of (input, target) pairs. A tenth is held out for validation."""
    x = torch.randn(2000, 20, generator=torch.Generator().manual_seed(0))
    return TensorDataset(x, x[:, :3].prod(dim=1, keepdim=True))


def loss(output: Tensor, target: Tensor) -> Tensor:
    """Return the mean loss over one worker's batch."""
    return nn.functional.mse_loss(output, target)

''',
    """# any nn.Module, loss and dataset (docs/models.md)
        workload=ModuleWorkload(model=make_model, loss=loss, dataset=make_data, batch=16),""",
)
TORCH_IMPORTS = """import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

"""
#: Topology class and constructor call: sites of four workers for HSDP, otherwise a single switch.
NETWORKS = {
    "hsdp": ("Sites", 'Sites(site_size=4, bandwidth="100Mbit/s", latency="200us")'),
    "": ("Star", 'Star(bandwidth="100Mbit/s", latency="50us")'),
}
#: The imported optimizers, the scenario's own, and the methods of the study. Orth-Dion saves bytes between sites.
OPTIMIZERS = {
    "hsdp": (
        "GroupedAdamW, OrthDion",
        "OrthDion(lr=0.02, rank=8)",
        '{"AdamW": {"optimizer": GroupedAdamW(lr=0.003)}, "Orth-Dion": {}}',
    ),
    "": ("AdamW", "AdamW(lr=0.003)", '{"fp32": {}, "int8": {"wire.grads": "int8"}}'),
}

SCENARIO_TEMPLATE = Template('''"""A scenario: the model, the workers and the network between them.

python scenario.py --out runs/first      # train; --set optimizer.lr=0.003 overrides a key
python scenario.py check                 # print all settings with their defaults
python scenario.py study                 # tune the methods, compare them over seeds, and report

simdist retime runs/first network.bandwidth=10Mbit/s,1Gbit/s   # its timing at other bandwidths
simdist report runs/first                # write an HTML report with figures
simdist list keys                        # list all keys; `simdist list muon` lists one method's
"""

${torch}import simdist
from simdist import (
    ComputeSettings,
    EngineSettings,
    LearningRate,
    MeshSettings,
    Scenario,
    StudySettings,
    TuningSettings,
)
from simdist.network import $topology
from simdist.optimizers import $optimizer_import
$workload_import

$above
def scenario() -> Scenario:
    return Scenario(
        name="mine",
        steps=100,
        seed=0,
        $workload
        # $meaning
        mesh=MeshSettings(replicas=$replicas, shards=$shards),
        # `simdist list optimizers` lists alternatives, such as Muon(lr=0.02)
        optimizer=$optimizer,
        # bandwidth is per link and direction; `simdist list topologies`
        network=$network,
        # each worker's simulated device: `simdist list devices`
        compute=ComputeSettings(device="cpu-core"),
        # this machine batches the workers' tensors; name="ray", block="stacked" spreads one run over several cores
        engine=EngineSettings(name="stacked", threads=1),
    )


def study() -> StudySettings:
    """Define the methods to compare. The first is the baseline."""
    # each method trains to the end of this decay, at the lengths that enclose the baseline's final loss
    cooldown = LearningRate(shape="linear", decay_fraction=0.2)
    base = Scenario(**{**dict(scenario()), "lr_schedule": cooldown})
    # a Codec subclass defined in this file works too: {"wire.grads": Mine()}
    methods: dict[str, dict[str, object]] = $methods
    return StudySettings(
        name="mine-study",
        base=base,
        methods=methods,
        # all learning rates and momenta of each method are tuned, on a separate seed
        tuning=TuningSettings.for_methods(base, methods, seeds=(100,)),
        seeds=(0, 1, 2),
        networks={"network.bandwidth": ["10Mbit/s", "100Mbit/s", "1Gbit/s"]},
    )


if __name__ == "__main__":
    simdist.main("run", parallel=4)  # a study or sweep trains up to four runs at a time
''')

TEMPLATES = Path(__file__).with_name("method_templates")
#: For each kind of method, its scenario key and the call that constructs it.
METHODS = {
    "compression": ("compression.replicas", "MyCompression()"),
    "codec": ("wire.grads", "MyCodec()"),
    "optimizer": ("optimizer", "MyOptimizer(lr=0.01)"),
    "schedule": ("schedule", "MySchedule()"),
}
#: What ``script.txt`` uses.
_SCRIPT_IMPORTS = """
from simdist import ComputeSettings, LearningRate, MeshSettings, Scenario, StudySettings, TuningSettings
from simdist.network import Star
from simdist.optimizers import GroupedAdamW, OrthDion
from simdist.testing import check_method
from simdist.workloads import ByteGPT
"""


def init_command(kind: str) -> None:
    """Write ``scenario.py``, or copy the examples or the documentation, into the current folder.

    Args:
        kind: the starter scenario (``ddp``, ``fsdp``, ``hsdp``, or ``model`` for a custom model), ``examples`` or
            ``docs``.

    Raises:
        InputError: if the kind is unknown, or the target exists or cannot be written.
    """
    if kind == EXAMPLES:
        _copy_examples()
        return
    if kind == DOCS:
        _copy_docs()
        return
    if kind not in MESHES:
        known = [*MESHES, "gpu", EXAMPLES, DOCS, *([f"--method {kind}"] if kind in METHODS else [])]
        raise InputError(f"got {kind!r}; expected one of {', '.join(known)}.{suggest(kind, known)}")
    replicas, shards, mesh_comment = MESHES[kind]
    imported, definitions, workload = CUSTOM_WORKLOAD if kind == "model" else BUILTIN_WORKLOAD
    topology, network = NETWORKS.get(kind, NETWORKS[""])
    optimizer_import, optimizer, methods = OPTIMIZERS.get(kind, OPTIMIZERS[""])
    text = SCENARIO_TEMPLATE.substitute(
        torch=TORCH_IMPORTS if kind == "model" else "",
        topology=topology,
        workload_import=imported,
        above=definitions,
        workload=workload,
        meaning=mesh_comment,
        replicas=replicas,
        shards=shards,
        optimizer_import=optimizer_import,
        optimizer=optimizer,
        methods=methods,
        network=network,
    )
    _write_new_file(FILE, text)
    print(f"Wrote {FILE}. Run it with: python {FILE}")


def init_gpu(size: str) -> None:
    """Write ``scenario.py`` with a study on one GPU. Raise InputError for a bad ``size`` or if the file exists."""
    from simdist._src.base.settings.units import format_count, parse_count
    from simdist._src.extras.planner.recipe import Recipe  # the other kinds need no torch

    recipe = Recipe.for_size(size)
    _write_new_file(
        FILE,
        Template((TEMPLATES / "gpu.txt").read_text(encoding="utf-8")).substitute(size=format_count(parse_count(size))),
    )
    print(f"Wrote {FILE}: {recipe}.")
    print(f"Check it with: python {FILE} check{' --gpu h100' * (recipe.device == 'cuda')}")


def init_method(kind: str) -> None:
    """Write ``method.py`` for a kind of method. Raise InputError if it is unknown or the file cannot be created."""
    _write_new_file(METHOD_FILE, render_method(kind))
    print(f"Wrote {METHOD_FILE}. Edit its class, then test it and compare it with: python {METHOD_FILE}")


def render_method(kind: str) -> str:
    """Return the source of ``method.py``: a class, its test and a comparison. Raise InputError for an unknown kind."""
    kind = "compression" if kind == "compressor" else kind
    if kind not in METHODS:
        raise InputError(f"--method: got {kind!r}; expected one of {', '.join(METHODS)}.{suggest(kind, METHODS)}")
    key, instance = METHODS[kind]
    section, _, field = key.partition(".")
    imports, _, definitions = (TEMPLATES / f"{kind}.txt").read_text(encoding="utf-8").partition("\n\n\n")
    return Template((TEMPLATES / "script.txt").read_text(encoding="utf-8")).substitute(
        kind=kind,
        imports=_merge_imports(imports + _SCRIPT_IMPORTS),
        definitions=definitions.strip(),
        instance=instance,
        key=key,
        section=f'"{section}": {{"{field}": METHOD}}' if field else f'"{section}": METHOD',
    )


def _merge_imports(source: str) -> str:
    """Return import statements with one sorted line for each module of simdist, after those of other libraries."""
    names: dict[str, set[str]] = {}
    for module, imported in re.findall(r"from (simdist\S*) import (.+)", source):
        names.setdefault(module, set()).update(imported.split(", "))
    lines = (f"from {module} import {', '.join(sorted(names[module]))}" for module in sorted(names))
    return source.partition("from simdist")[0] + "\n".join(["import simdist", *lines])


def find_examples() -> Path:
    """Return the folder of example scenarios, in an installed wheel or a source checkout."""
    return next(folder for folder in _EXAMPLE_FOLDERS if folder.is_dir())


def _write_new_file(path: Path, text: str) -> None:
    with _creating(path), path.open("x", encoding="utf-8") as file:
        file.write(text)


def _copy_examples() -> None:
    with _creating(FOLDER):
        FOLDER.mkdir()
        examples = find_examples()
        for file in sorted(examples.rglob("*")):
            if file.suffix in (".py", ".ipynb", ".md"):
                copy = FOLDER / file.relative_to(examples)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(file, copy)
    print(f"Wrote {FOLDER}/. Start with: python {FOLDER}/quickstart.py")


def _copy_docs() -> None:
    with _creating(Path(DOCS)):
        shutil.copytree(find_examples().with_name(DOCS), DOCS, ignore=shutil.ignore_patterns("generator"))
    print(f"Wrote {DOCS}/. Start with {DOCS}/index.md")


@contextmanager
def _creating(place: Path) -> Iterator[None]:
    try:
        yield
    except FileExistsError as error:
        raise InputError(f"{place} already exists; rename it, or change to another folder") from error
    except OSError as error:
        raise InputError(f"cannot write {place} here: {error.strerror}; change to a writable folder") from error
