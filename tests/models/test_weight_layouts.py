"""A forward pass shows a weight's inputs, outputs, stacked matrices and fused parts, and every optimizer follows it."""

from __future__ import annotations

import copy

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import simdist
from simdist._src.extras.catalog.optimizers.dion3 import Dion3
from simdist._src.extras.catalog.optimizers.normuon import NorMuon
from simdist._src.extras.real_jobs.role_check import cancel_role_check
from simdist._src.models.module_adapter.layout import ParamLayout, param_specs
from simdist._src.models.module_adapter.param_roles import infer_layouts
from simdist._src.training.optimizers import MeshShape, stacks
from simdist._src.training.optimizers.muon import Muon
from simdist._src.worker.program.weight_layout import Fusion
from simdist.errors import InputError
from simdist.optim import RuleOptimizer
from simdist.workloads import ModuleWorkload, Transformers
from tests.models.architectures import BLOCKS, EXPERTS, GPT2, LLAMA, MLP, TOKENS
from tests.training.optimizers.test_transposed_weights import RULES


class Opaque(torch.autograd.Function):
    """A kernel whose graph shows only its arguments and the shape of its result."""

    @staticmethod
    def forward(ctx, function, *args):
        return function(*args)


class Probe(nn.Module):
    """Applies ``function(x, weight)`` or ``function(x, weight, other)`` to inputs [2, 5, 6], and then a head."""

    def __init__(self, shape, function):
        super().__init__()
        self.weight, self.other = nn.Parameter(torch.ones(shape)), nn.Parameter(torch.ones(12, 3))
        self.head = nn.Linear(1, 1)
        self.function = function
        self.takes_other = hasattr(function, "__code__") and function.__code__.co_argcount == 3

    def forward(self):
        x = torch.ones(2, 5, 6, device=self.weight.device)
        result = self.function(x, self.weight, *[self.other][: self.takes_other])
        parts = [result] if isinstance(result, torch.Tensor) else result
        return sum(self.head(part.sum().reshape(1, 1)) for part in parts)


def trace(shape, function, device="cpu"):
    with torch.device(device):
        module = Probe(shape, function)
    return module, infer_layouts(module(), dict(module.named_parameters()), module, ["weight"])


USES = {
    "linear": ((12, 6), F.linear, "matrix"),
    "right factor": ((6, 12), lambda x, w: x @ w, "transposed"),
    "square": ((6, 6), lambda x, w: x @ w.double().float(), "transposed"),
    "left factor": ((6, 6), lambda x, w: w @ x.mT, "matrix"),
    "transposed left factor": ((6, 6), lambda x, w: w.transpose(-1, 0) @ x.mT, "transposed"),
    "one output": ((6, 1), lambda x, w: x @ w, "transposed"),
    "one input": ((1, 6), lambda x, w: x[..., :1] @ w, "transposed"),
    "first of two uses": ((6, 12), lambda x, w: x @ w @ w.T, "transposed"),
    "masked": ((6, 12), lambda x, w: x @ (2 * w), "transposed"),
    "plus a product of parameters": ((12, 12), lambda x, w, b: x.repeat(1, 1, 2) @ (w + b @ b.T), "transposed"),
    "quantized": ((12, 6), lambda x, w: F.linear(x, Opaque.apply(torch.round, w)), "matrix"),
    "merged adapter": ((3, 6), lambda x, w, b: F.linear(x, b @ w), "matrix"),
    "transposed merged adapter": ((6, 3), lambda x, w, b: x @ (w @ b.T), "transposed"),
    "custom kernel": ((6, 12), lambda x, w: Opaque.apply(torch.matmul, x, w), "transposed"),
    "custom linear": ((12, 6), lambda x, w: Opaque.apply(F.linear, x, w), "matrix"),
    "experts": ((2, 6, 6), lambda x, w: x @ w.mT, "stacked"),
    "transposed experts": ((2, 6, 6), lambda x, w: torch.einsum("ebi,eio->ebo", x, w), "stacked_transposed"),
    "selected expert": ((6, 6, 6), lambda x, w: x @ w[1], "stacked_transposed"),
    "stacked again": ((6, 6), lambda x, w: x @ torch.stack([w, w]), "transposed"),
    "inputs x heads x size": ((6, 3, 4), lambda x, w: torch.einsum("bti,ihs->bths", x, w), "transposed"),
    "outputs x heads x size": ((4, 2, 3), lambda x, w: F.linear(x, w.flatten(1)), "matrix"),
    "convolution": ((4, 5, 3), F.conv1d, "matrix"),
    "transposed convolution": ((5, 4, 3), F.conv_transpose1d, "transposed"),
}


@pytest.mark.parametrize("key", USES)
def test_the_first_multiplication_shows_the_layout(key):
    shape, function, setting = USES[key]
    layout = trace(shape, function)[1]["weight"]
    assert layout.inputs_first is not None
    assert layout._replace(role="matrix").setting == setting


def cut_heads(x, w):
    heads = (x @ w + 1).relu().view(2, 5, 2, 6).transpose(1, 2)
    return heads[:, :, 1:].split([4, 2], -1)


CUTS = {
    "chunks": (lambda x, w: (x @ w).chunk(3, -1), Fusion((4, 4, 4))),
    "slices": (lambda x, w: ((y := x @ w)[..., :-4], y[..., -4:]), Fusion((8, 4))),
    "alternating": (lambda x, w: ((y := x @ w)[..., ::2], y[..., 1::2]), Fusion((1, 1), 6)),
    "per head": (cut_heads, Fusion((4, 2), 2)),
    "unbound": (lambda x, w: (x @ w).view(10, 2, 3, 2).permute(2, 0, 1, 3).unbind(), Fusion((2, 2, 2), 2)),
    "selected": (lambda x, w: ((y := (x @ w).view(10, 2, 6))[:, 0], y[:, -1]), Fusion((6, 6))),
    "indexed": (lambda x, w: ((y := (x @ w).view(10, 4, 3))[:, :2], y[:, [2]], y[:, [3]]), Fusion((6, 3, 3))),
    "gated": (lambda x, w: F.glu(x @ w), Fusion((6, 6))),
    "outputs first": (lambda x, w: (w.T @ x[0].T).chunk(2), Fusion((6, 6))),
    "tokens": (lambda x, w: (x @ w).unbind(1), None),
    "also whole": (lambda x, w: ((y := x @ w), *y.chunk(2, -1)), None),
    "after another matmul": (lambda x, w: (x @ w @ torch.eye(12, device=x.device)).chunk(2, -1), None),
}


@pytest.mark.parametrize("key", CUTS)
def test_slices_of_the_result_show_the_fused_parts(key):
    function, fusion = CUTS[key]
    assert [trace((6, 12), function, device)[1]["weight"].fusion for device in ("cpu", "meta")] == [fusion] * 2


def split(function, setting, shape=(6, 12), **roles):
    module, uses = trace(shape, function)
    held = ParamLayout(module, {"weight": setting})
    return [spec.shape for spec in param_specs(held, held.describe(uses, roles), ()) if spec.name.startswith("weight.")]


def test_a_split_follows_the_slices_or_leaves_them_whole():
    assert split(cut_heads, 2) == split(cut_heads, (8, 4)) == [(6, 8), (6, 4)]
    assert split(cut_heads, 6) == [(6, 2)] * 6
    assert split(cut_heads, (6, 6)) == [(6, 6)] * 2
    assert split(lambda x, w: (x @ w.mT).chunk(2, -1), 2, (2, 8, 6)) == [(2, 4, 6)] * 2
    with pytest.raises(InputError, match=r"workload\.split: got 3 .* 2 x \[4, 2\]; expected 2"):
        split(cut_heads, 3)


def test_only_what_needs_an_unknown_layout_asks_for_it():
    def fused_mlp(x, w, other):
        return Opaque.apply(lambda x, a, b: x @ a @ b, x, w, other)

    module, uses = trace((6, 12), fused_mlp)
    held = ParamLayout(module)

    def assign(rule, **roles):
        return stacks(rule, param_specs(held, held.describe(uses, roles), ())[:1], MeshShape(1, 1))[0].stack

    assert assign(simdist.optimizers.AdamW(lr=0.1)).shape == (6, 12)
    assert [assign(Muon(lr=0.1), weight=role).fans for role in ("matrix", "transposed")] == [(6, 12), (12, 6)]
    with pytest.raises(InputError, match=r"workload\.roles: muon needs the outputs of 'weight'.*transposed"):
        assign(Muon(lr=0.1))
    with pytest.raises(InputError, match=r"workload\.split.*dim: 0"):
        split(fused_mlp, 2)
    assert split(fused_mlp, 2, **{"weight.*": "transposed"}) == [(6, 6)] * 2


class Gated(nn.Module):
    """A gated layer whose weights ``w`` are separate, or fused head by head, and perhaps stored as inputs x outputs."""

    def __init__(self, fused=False, transposed=False):
        super().__init__()
        self.first, self.last = nn.Linear(4, 6), nn.Linear(8, 3)
        weights = [0.3 * torch.randn(8, 6) for _ in range(2)]
        if fused:
            weights = [torch.stack([x.view(2, 4, 6) for x in weights], 1).view(16, 6)]
        weights = [nn.Parameter(x.T.contiguous() if transposed else x) for x in weights]
        self.w = weights[0] if fused else nn.ParameterList(weights)
        self.fused, self.transposed = fused, transposed

    def forward(self, x):
        x = self.first(x)
        results = [x @ (w if self.transposed else w.T) for w in ([self.w] if self.fused else self.w)]
        gate, up = results[0].unflatten(-1, (2, 8)).chunk(2, -1) if self.fused else results
        return self.last((gate.sigmoid() * up).flatten(1))


def make_separate():
    return Gated()


def make_fused():
    return Gated(fused=True)


def make_fused_transposed():
    return Gated(fused=True, transposed=True)


def make_data():
    return TensorDataset(torch.randn(400, 4), torch.randint(3, (400,)))


def train_losses(model, rule, out, **settings):
    workload = ModuleWorkload(
        model=model,
        loss="torch.nn.functional:cross_entropy",
        dataset=make_data,
        batch=16,
        roles={"first.weight": "embedding"},
        split={} if model is make_separate else {"w": 2},
    )
    scenario = simdist.Scenario(steps=6, dtype="float64", workload=workload, optimizer=rule, **settings)
    return simdist.run(scenario, out, progress=False).steps["train_loss"].tolist()


@pytest.mark.slow
@pytest.mark.cover(3)
@pytest.mark.parametrize("key", RULES)
def test_a_fused_twin_trains_alike(key, tmp_path):
    losses = [
        train_losses(make, RULES[key], tmp_path / make.__name__, mesh={"shards": 2})
        for make in (make_separate, make_fused)
    ]
    assert losses[1] == pytest.approx(losses[0], rel=1e-9)


@pytest.mark.slow
def test_a_fused_and_transposed_twin_trains_alike_with_averaged_moments(tmp_path):
    settings = {"mesh": {"replicas": 2, "shards": 4}, "schedule": {"name": "des_loc", "every": 1}}
    losses = [
        train_losses(make, NorMuon(lr=0.1), tmp_path / make.__name__, **settings)
        for make in (make_separate, make_fused_transposed)
    ]
    assert losses[1] == pytest.approx(losses[0], rel=1e-9)


def train_weight(transposed, rule, **options):
    torch.manual_seed(0)
    model = Gated(transposed=transposed).double()
    optimizer = RuleOptimizer(model, rule, **options)
    for x in torch.randn(3, 16, 4, dtype=torch.float64):
        optimizer.zero_grad()
        model(x).square().mean().backward()
        optimizer.step()
    assert optimizer.param_groups[0]["role"] == "matrix"
    return model.w[0].T if transposed else model.w[0]


def test_a_real_optimizer_reads_the_layout_from_its_first_forward_pass():
    rule, roles = NorMuon(lr=0.1, scale="spectral"), {"w.*": "matrix"}
    torch.testing.assert_close(train_weight(True, rule, roles=roles), train_weight(False, rule, roles=roles))


def step_on(model, optimizer, seed):
    optimizer.zero_grad()
    model(torch.randn(16, 4, generator=torch.Generator().manual_seed(seed))).square().mean().backward()
    optimizer.step()


@pytest.mark.parametrize("rule", [NorMuon(lr=0.1), Dion3(lr=0.1)], ids=lambda rule: rule.name)
@pytest.mark.parametrize(("traced", "role"), [(True, "matrix"), (False, "matrix"), (False, "transposed")])
def test_a_loaded_state_keeps_its_orientation(rule, traced, role):
    """Without tracing, the state is that of release 0.9.0."""
    model = Gated(transposed=True)
    saved = RuleOptimizer(model, rule, roles={"w.*": "matrix"})
    if not traced:
        cancel_role_check(model)
    step_on(model, saved, 0)
    twin = copy.deepcopy(model)
    resumed = RuleOptimizer(twin, rule, roles={"w.*": role})
    resumed.load_state_dict(copy.deepcopy(saved.state_dict()))
    step_on(model, saved, 1)
    step_on(twin, resumed, 1)
    assert resumed.state[twin.w[0]]["row_squares"].shape == ((1, 8) if traced else (6, 1))
    torch.testing.assert_close(twin.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_neither_an_untrained_nor_a_rejected_state_fixes_the_orientation():
    model = Gated(transposed=True)
    optimizer = RuleOptimizer(model, NorMuon(lr=0.1), roles={"w.*": "matrix"})
    untrained = copy.deepcopy(optimizer.state_dict())
    optimizer.load_state_dict(untrained)
    step_on(model, optimizer, 0)
    del untrained["state"][0]["momentum"]
    with pytest.raises(InputError, match="momentum"):
        optimizer.load_state_dict(untrained)
    step_on(model, optimizer, 1)
    assert optimizer.state[model.w[0]]["row_squares"].shape == (1, 8)


def test_a_real_optimizer_takes_the_layout_from_a_role_or_a_layer_type():
    kernel = nn.ConvTranspose1d(2, 8, 1, bias=False)
    plain = nn.Parameter(torch.zeros(2, 8))
    for params, weight, role in [(kernel, kernel.weight, "matrix"), ([("weight", plain)], plain, "transposed")]:
        before, weight.grad = weight.detach().clone(), torch.randn_like(weight)
        RuleOptimizer(params, Muon(lr=1.0, kernel="svd", scale="spectral"), roles={"weight": role}).step()
        torch.testing.assert_close(torch.linalg.svdvals((weight - before).flatten(1)), torch.full((2,), 2.0))


def test_ranks_that_may_skip_a_weight_are_asked_for_its_role():
    model = Probe((6, 12), lambda x, w: x @ w)
    RuleOptimizer(model, Muon(lr=0.1), find_unused_parameters=True)
    with pytest.raises(InputError, match=r"roles=\{'weight': 'transposed'\}"):
        model()


LATENT = {"num_key_value_heads": 4, "kv_lora_rank": 12, "q_lora_rank": 8}
LATENT |= {"qk_nope_head_dim": 4, "qk_rope_head_dim": 2, "v_head_dim": 6}
NEXT = {"layer_types": ["linear_attention"], "linear_key_head_dim": 4, "linear_value_head_dim": 2, "num_experts": 0}
NEXT |= {"linear_num_key_heads": 2, "linear_num_value_heads": 6}
MAMBA = TOKENS | {"hidden_size": 16, "num_hidden_layers": 1, "state_size": 4}
#: Architecture, configuration, fused weight, its dimension of outputs, and the repeating sizes in its modeling file.
PUBLIC = [
    ("qwen3_5_text", LLAMA | {"layer_types": ["full_attention"]}, "q_proj.weight", 0, (4, 4)),
    ("deepseek_v3", TOKENS | MLP | LATENT | {"first_k_dense_replace": 1}, "kv_b_proj.weight", 0, (4, 6)),
    ("minicpm3", TOKENS | MLP | LATENT, "q_b_proj.weight", 0, (4, 2)),
    ("qwen3_next", LLAMA | NEXT, "in_proj_qkvz.weight", 0, (4, 4, 6, 6)),
    ("persimmon", TOKENS | MLP, "query_key_value.weight", 0, (4, 4, 4)),
    ("gpt_neox_japanese", TOKENS | BLOCKS, "query_key_value.weight", 0, (4, 4, 4)),
    ("openai-gpt", GPT2, "c_attn.weight", 1, (16, 16, 16)),
    ("glm4", LLAMA, "gate_up_proj.weight", 0, (8, 8)),
    ("mamba", MAMBA | {"time_step_rank": 2}, "x_proj.weight", 0, (2, 4, 4)),
    ("lfm2", LLAMA | {"layer_types": ["conv"]}, "in_proj.weight", 0, (16, 16, 16)),
    ("granitemoe", EXPERTS, "gate_up_proj", 1, (8, 8)),
    ("aria_text", LLAMA | {"moe_num_experts": 4, "intermediate_size": 12}, "experts.gate_up_proj", 2, (12, 12)),
    ("gpt_oss", EXPERTS, "gate_up_proj", 2, (1, 1)),
    ("llama4_text", EXPERTS | {"intermediate_size_mlp": 8}, "experts.gate_up_proj", 2, (8, 8)),
]


@pytest.mark.slow
@pytest.mark.external
@pytest.mark.parametrize(("kind", "config", "name", "dim", "sizes"), PUBLIC, ids=[case[0] for case in PUBLIC])
def test_a_public_architecture_steps_by_its_own_matrices(kind, config, name, dim, sizes, tmp_path):
    """Each matrix takes an orthonormal step times sqrt(outputs / inputs), and a plan has the same parameters."""
    from safetensors.torch import load_file

    workload = Transformers(
        model=kind, config=copy.deepcopy(config), context=8, batch=16, split={f"*{name}": len(sizes)}
    )
    task, planned = (workload.build(0, torch.float32, torch.device(device)) for device in ("cpu", "meta"))
    specs = [[(x.name, x.shape, x.layout) for unit in one.units for x in unit.params] for one in (task, planned)]
    assert specs[0] == specs[1]
    [(key, weight)] = [(key, x) for key, x in task.module.named_parameters() if key.endswith(name)]
    start = weight.detach().clone()
    rule = Muon(lr=0.5, kernel="svd", scale="spectral")
    simdist.run(simdist.Scenario(steps=1, workload=workload, optimizer=rule), tmp_path / "run", progress=False)
    step = (start - load_file(tmp_path / "run/model/model.safetensors")[key]).movedim(dim, -1) / rule.lr
    owners = torch.arange(len(sizes)).repeat_interleave(torch.tensor(sizes)).repeat(step.shape[-1] // sum(sizes))
    for part in range(len(sizes)):
        matrices = step[..., owners == part]
        inputs, outputs = matrices.shape[-2:]
        values = torch.linalg.svdvals(matrices) / (outputs / inputs) ** 0.5
        assert values.max() > 0.5
        torch.testing.assert_close(values, (values > 0.5).float(), rtol=0, atol=1e-4)
