"""The optimizer gives a model the roles of its scenario, or its first forward pass names the difference."""

import ast
import copy
import pickle

import pytest
import torch
from torch import nn

from simdist import optimizers
from simdist._src.models.module_adapter.param_roles import infer_layouts
from simdist.errors import InputError
from simdist.optim import OrthDion, RuleOptimizer
from tests.extras.real_jobs.cases import Net, train
from tests.extras.real_jobs.test_single_process import list_roles
from tests.models.test_module_roles import CASES

SIZES = {
    **dict.fromkeys(("hidden_size", "image_size"), 32),
    **dict.fromkeys(("intermediate_size", "intermediate_size_mlp", "moe_intermediate_size", "d_ff"), 24),
    **dict.fromkeys(("num_attention_heads", "num_key_value_heads", "num_hidden_layers"), 2),
    **dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts"), 4),
    **dict.fromkeys(("n_group", "topk_group", "first_k_dense_replace", "num_experts_per_tok"), 1),
    **dict.fromkeys(("head_dim", "patch_size"), 8),
    "vocab_size": 64,
    "pad_token_id": 0,
}
TEXT = "llama gpt2 gpt_neox gemma2 qwen3_moe mixtral olmoe glm4_moe llama4_text jetmoe mamba rwkv gpt_oss"
ARCHITECTURES = [
    *((kind, "AutoModelForCausalLM") for kind in TEXT.split()),
    ("bert", "AutoModelForMaskedLM"),
    ("llama", "AutoModelForSequenceClassification"),
    *((kind, "AutoModelForImageClassification") for kind in ("vit", "dinov2")),
]


def compare_with_scenario(model, call):
    """Return the roles that the first forward pass advises, after checking that they lead to a scenario's."""
    params = dict(model.named_parameters())
    layouts = infer_layouts(call(model).sum(), params, model)
    expected = {name: layout._replace(inputs_first=False).setting for name, layout in layouts.items()}
    optimizer = OrthDion(model, lr=0.02, rank=1)
    advice = {}
    try:
        call(model)
    except InputError as error:
        advice = ast.literal_eval(str(error).partition("roles=")[2])
        optimizer = OrthDion(model, lr=0.02, rank=1, roles=advice)
        call(model)
    alike = {"embedding": "vector", "head": "vector"}  # the auxiliary optimizer trains them all
    assert {name: alike.get(role, role) for name, role in list_roles(optimizer).items()} == {
        name: alike.get(role, role) for name, role in expected.items()
    }
    return advice


@pytest.mark.cover(10)
@pytest.mark.slow
@pytest.mark.parametrize(("kind", "task"), ARCHITECTURES)
def test_public_architectures_get_the_roles_of_a_scenario(kind, task):
    import transformers

    defaults = transformers.AutoConfig.for_model(kind)
    config = transformers.AutoConfig.for_model(kind, **{key: x for key, x in SIZES.items() if hasattr(defaults, key)})
    inputs = torch.randn(2, 3, 32, 32) if "Image" in task else torch.arange(1, 17).view(2, 8)
    advice = compare_with_scenario(getattr(transformers, task).from_config(config), lambda model: model(inputs).logits)
    assert not advice


@pytest.mark.parametrize("case", CASES)
def test_the_advice_gives_the_roles_of_a_scenario(case):
    make, x, _ = CASES[case]
    compare_with_scenario(make(), lambda model: model(x))


class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(4, 2)
        self.hidden = nn.Linear(3, 4)

    def forward(self, x):
        return self.head(self.hidden(x))


def test_a_contradiction_is_an_error_only_if_it_changes_a_new_run():
    model, x = HeadFirst(), torch.ones(2, 3)
    guessed = OrthDion(model, lr=0.02, rank=1)
    with pytest.raises(InputError, match=r"roles=\{'head.weight': 'head', 'hidden.weight': 'matrix'\}"):
        model(x)
    model(x).sum().backward()
    guessed.step()
    resumed = OrthDion(model, lr=0.02, rank=1)
    resumed.load_state_dict(guessed.state_dict())
    model(x)
    assert list_roles(resumed)["head.weight"] == "matrix"
    RuleOptimizer(model, optimizers.AdamW(lr=0.1, weight_decay=0))
    model(x)
    RuleOptimizer(model, optimizers.AdamW(lr=0.1, weight_decay=0.1))
    with pytest.raises(InputError, match="roles="):
        model(x)


@pytest.mark.slow
def test_experts_are_stacked_and_a_position_table_is_not():
    model = Net()
    model.positions = nn.Parameter(torch.zeros(1, 3, 7))
    roles = list_roles(OrthDion(model, lr=1, rank=1))
    assert (roles["experts"], roles["positions"]) == ("stacked", "vector")


@pytest.mark.slow
def test_a_frozen_head_does_not_make_the_last_matrix_a_head():
    model = Net()
    model.head.requires_grad_(False)
    optimizer = OrthDion(model, lr=0.02, rank=1)
    train(model, optimizer, [0])
    assert list_roles(optimizer)["hidden.weight"] == "matrix"


def test_the_check_leaves_the_model_as_it_was():
    model = Net()
    optimizer = OrthDion(model, lr=0.02, rank=1)
    tokens = torch.zeros(1, 3, dtype=torch.long)
    with torch.no_grad():
        assert torch.equal(pickle.loads(pickle.dumps(model))(tokens), model(tokens))
    assert len(model._forward_hooks) == 1
    optimizer.step()
    assert not model._forward_hooks


def test_a_rule_without_stacks_trains_experts_as_vectors():
    with pytest.warns(UserWarning, match="'experts'"):
        optimizer = RuleOptimizer(Net(), optimizers.AdaOrthDion(lr=0.1, rank=2, rank_min=1, rank_multiple=1))
    assert list_roles(optimizer)["experts"] == "vector"


def test_experts_that_were_saved_as_vectors_resume_as_such():
    model = Net()
    old = OrthDion(model, lr=0.02, rank=2, roles={"experts": "vector"})
    train(model, old, [0])
    other = copy.deepcopy(model)
    new = OrthDion(other, lr=0.02, rank=2)
    with pytest.warns(UserWarning, match="roles={'experts': 'vector'}"):
        new.load_state_dict(old.state_dict())
    torch.testing.assert_close(train(other, new, [0]), train(model, old, [0]), rtol=0, atol=0)
