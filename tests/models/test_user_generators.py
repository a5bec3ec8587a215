"""The search for a dataset's own random generators runs none of the code of the objects that it meets."""

import random

from simdist._src.models.user_rng_check import UserGenerators


class Lazy:
    __slots__ = ("generator", "unset")

    def __getattr__(self, name):
        raise RuntimeError(name)


def test_a_generator_is_found_in_an_object_whose_missing_attributes_raise():
    lazy = Lazy()
    lazy.generator = random.Random(0)
    generators = UserGenerators(lazy)
    before = generators.states()
    lazy.generator.random()
    assert len(before) == 1
    assert generators.states() != before
