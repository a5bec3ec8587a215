"""A script for gloo ranks that trains, saves and resumes in the named trainers, with the code of the guide."""

import sys
import warnings
from collections import Counter
from importlib import import_module
from pathlib import Path
from threading import Lock
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils._python_dispatch import TorchDispatchMode, _disable_current_modes
from torch.utils._pytree import tree_leaves
from torch.utils.data import TensorDataset

import simdist
from simdist._src.extras.real_jobs import build_optimizer, local_updates, optimizer_base
from simdist._src.extras.real_jobs.optimizer_base import RuleOptimizerBase
from simdist._src.extras.real_jobs.ordered_runs import OrderedRun
from simdist.workloads.data.split import TensorBatches
from tests.pages.blocks import blocks_of

STEPS = 4
SAVED_STEP = 2
BATCH = 2
VOCABULARY = 256
INT4 = "int4(bucket=64)"
TABLES = {"embedding": {"name": "touched_rows", "codec": INT4}, "head": {"name": "error_feedback", "codec": INT4}}
ORTH_DION = {"name": "orth_dion", "lr": 0.02, "rank_fraction": 0.25, "form": "momentum", "auxiliary": {"lr": 0.005}}
RECIPE = {"optimizer": {**ORTH_DION, "factor_codec": INT4}, "compression": {"replicas": {"groups": TABLES}}}
#: On this hardware, the default of ``overlap`` takes several buckets.
SLOW_LINK = {"network": {"bandwidth": "10Mbit/s", "latency": "1us"}, "compute": {"device": "cpu-core"}}
#: Buckets divide the stacks of matrices, whose names key the factors' random rounding.
NEAREST_FACTORS = {"optimizer": {**ORTH_DION, "factor_codec": "int4(bucket=64, rounding=nearest)"}}
#: A round of three steps includes ``SAVED_STEP``.
MULOCO = {"optimizer": {"name": "muon", "lr": 0.02}, "schedule": {"name": "muloco", "every": 3}}
METHODS = {
    "recipe": RECIPE | {"lr_schedule": {"warmup": 3}, "wire": {"grads": "bf16"}, "overlap": "none"},
    "buckets": RECIPE | {"lr_schedule": {"warmup": 3}, "wire": {"grads": "bf16"}} | SLOW_LINK | NEAREST_FACTORS,
    "constant recipe": RECIPE | {"overlap": "none"},
    "muloco": MULOCO | {"lr_schedule": {"warmup": 3}},
}
_COUNTING = Lock()


def make_scenario(method, make_model, shards):
    workload = {"name": "module", "model": make_model, "loss": compute_loss, "dataset": make_data, "batch": BATCH}
    workload["sampling"] = "replacement"  # as the ranks' loop draws
    mesh = {"replicas": 2, "shards": shards}
    return simdist.Scenario(steps=STEPS, workload=workload, mesh=mesh, **METHODS[method])


def load_snippet(name, method):
    """Return the guide's function or class of this name, with one of ``METHODS`` in place of its run folder."""
    namespace = {"__name__": __name__}
    for block in [*blocks_of("docs/real_job.md"), *blocks_of("docs/optim_reference.md")]:
        if any(f"{keyword} {one}(" in block.text for keyword in ("def", "class") for one in ("make_optimizer", name)):
            exec(block.text, namespace)
    scenario = make_scenario(method, make_llama, 1)
    namespace["build_optimizer"] = lambda folder, model, settings: build_optimizer(scenario, model, settings)
    return namespace[name]


def make_llama():
    import transformers

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=VOCABULARY, use_cache=False, **sizes))


def make_data():
    tokens = torch.randint(VOCABULARY, (100, 9), generator=torch.Generator().manual_seed(0))
    return TensorDataset(tokens[:, :-1], tokens[:, 1:])


def draw_batch(rank, step):
    """Return the tokens and targets that a scenario gives this rank."""
    return TensorBatches(make_data().tensors, 0.1, 0, BATCH, 0, torch.float32, "cpu").batch(rank, step)


def compute_loss(output, targets):
    return torch.nn.functional.cross_entropy(getattr(output, "logits", output).flatten(0, 1), targets.flatten())


class StepRecorder(TorchDispatchMode):
    """Records the bytes of each step as the process groups see them, including those of DDP's own reducer."""

    def __init__(self, sent):
        super().__init__()
        self.steps = []
        self.sent = sent

    def __torch_dispatch__(self, operator, types, arguments=(), options=None):
        if any(issubclass(kind, DTensor) for kind in types):
            return NotImplemented
        name = operator.name()
        if name.startswith(("c10d::allreduce", "c10d::allgather", "c10d::_allgather", "c10d::alltoall")):
            (index,) = (i for i, one in enumerate(operator._schema.arguments) if one.name == "process_group")
            ranks = tuple(dist.get_process_group_ranks(dist.ProcessGroup.unbox(arguments[index])))
            # Between two ranks, an all-reduce and an all-gather each send their input once, and an all-to-all half.
            size = sum(x.nbytes for x in tree_leaves(arguments[index - 1]))
            with _COUNTING:
                self.sent[ranks] += size // 2 if "alltoall" in name else size
        return operator(*arguments, **options or {})

    def end_step(self, optimizer, *_):
        if isinstance(optimizer, RuleOptimizerBase):
            params = [x for group in optimizer.param_groups for x in group["params"]]
            shards = [(x.to_local() if isinstance(x, DTensor) else x).detach().clone() for x in params]
            self.steps.append({"counted": dict(self.sent), "reported": optimizer.sent_bytes, "params": shards})
            self.sent.clear()


def record(train, folder, resumes):
    issue = OrderedRun._issue

    def issue_recorded(*args):
        # A mode applies to one thread, and each bucket starts in its own.
        with StepRecorder(recorder.sent):
            issue(*args)

    with (
        StepRecorder(Counter()) as recorder,
        register_optimizer_step_post_hook(recorder.end_step),
        mock.patch.object(OrderedRun, "_issue", issue_recorded),
    ):
        losses = train(folder, resumes)
    return {"steps": recorder.steps, "losses": losses}


def main(folder, module, *names):
    dist.init_process_group("gloo")
    warnings.filterwarnings("error", module="simdist")
    # What a checkpoint or the replicas' mean sends is no part of a step.
    optimizer_base.gather_entries = _disable_current_modes()(optimizer_base.gather_entries)
    local_updates.average_in_place = _disable_current_modes()(local_updates.average_in_place)
    found = {}
    for name in names:
        train = import_module(module).TRAINERS[name]
        found[name] = [record(train, Path(folder, name), resumes) for resumes in (False, True)]
    torch.save(found, Path(folder, f"{dist.get_rank()}.pt"))
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
