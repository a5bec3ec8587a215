"""Gradient rules compose: each one's further passes include the rules before it."""

import asyncio

from simdist._src.training.parallelism.local_step import GradientRule, apply_rules


class Difference(GradientRule):
    async def apply(self, worker, layout, params, grads, evaluate):
        return {"x": (await evaluate({"x": params["x"] + 1}))["x"] - grads["x"]}


def test_two_difference_rules_give_the_second_difference():
    async def cube(params):
        return {"x": params["x"] ** 3}

    assert asyncio.run(apply_rules([Difference()] * 2, None, None, cube, {"x": 1})) == {"x": 27 - 2 * 8 + 1}
