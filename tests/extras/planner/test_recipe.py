"""One number sets a model's shape, batch, length and starting rates."""

import math

import pytest

from simdist import Recipe
from simdist.errors import InputError


def test_the_usual_size_has_the_shape_of_gpt2():
    recipe = Recipe.for_size("124M")
    model = recipe.build_workload(8)
    assert (model.width, model.depth, model.heads, model.hidden, model.batch) == (768, 12, 12, 2048, 32)
    assert str(recipe) == "124M parameters, 4,720 steps of 262,144 tokens of fineweb, on cuda"
    assert (recipe.lr_schedule.warmup, recipe.rates["adamw"]) == (236, 0.0029)


@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.parametrize("size", [4e4, 2e5, 1e6, 1.2e7, 3e7, 3.2e8, 1e9])
def test_every_size_has_ten_tokens_per_parameter_and_whole_rounds(size, tied):
    recipe = Recipe.for_size(size, tied=tied)
    parameters = recipe.model.size().parameters
    assert abs(math.log(parameters / size)) < 0.25
    assert recipe.steps * recipe.sequences * recipe.model.context == pytest.approx(10 * parameters, rel=0.12)
    assert (recipe.steps % 20, recipe.sequences % 8, recipe.model.tied) == (0, 0, tied)
    assert (recipe.device, recipe.model.corpus) == (("cpu", "torch") if size <= 1e6 else ("cuda", "fineweb"))


@pytest.mark.parametrize("size", ["large", "124", "2B", 0, math.nan])
def test_an_invalid_size_is_rejected(size):
    with pytest.raises(InputError, match="size: got"):
        Recipe.for_size(size)


def test_workers_must_divide_the_batch():
    with pytest.raises(InputError, match="got 3 workers for a batch of 256 sequences"):
        Recipe.for_size("124M").build_workload(3)
