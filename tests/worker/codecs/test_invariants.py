"""Invariants of every registered codec and of the variants in ``catalogue.py``."""

from __future__ import annotations

import math
from typing import ClassVar

import pytest
import torch
from torch import Tensor

from simdist._src.worker.codecs import Codec, Noise, Payload, VariableLengthCodec, codec_named, codecs, payload_bytes
from simdist.errors import InputError
from tests.worker.codecs.catalogue import CATALOGUE, VARIABLE_LENGTH, Stated
from tests.worker.codecs.noises import of_message, seeded, spread

LENGTHS = [1, 2, 3, 7, 8, 9, 16, 31, 100, 1023, 1024, 1025, 4096, 5000]
DTYPES = [torch.float32, torch.float64]
FORMATS = [torch.bfloat16, *DTYPES]
CASES = CATALOGUE | VARIABLE_LENGTH


@pytest.fixture(params=CASES)
def case(request: pytest.FixtureRequest) -> tuple[Codec, Stated]:
    return codec_named(request.param), CASES[request.param]


@pytest.fixture
def codec(case: tuple[Codec, Stated]) -> Codec:
    return case[0]


def test_every_registered_codec_is_in_the_catalogue() -> None:
    missing = set(codecs.names()) - {text.partition("(")[0] for text in CASES}
    assert not missing, f"tests/worker/codecs/catalogue.py: add a line for {missing}"


def test_label_parses_back_to_the_codec(codec: Codec) -> None:
    assert codec_named(codec.label) == codec
    assert codecs.get(codec.name) is type(codec)


@pytest.mark.slow(quick=11)
def test_payloads_have_the_stated_bytes(case: tuple[Codec, Stated]) -> None:
    codec, stated = case
    for length in LENGTHS:
        payload = codec.encode(spread(2, 3, length), seeded()())
        if isinstance(codec, VariableLengthCodec):
            assert payload_bytes(payload, copies=6) <= stated.bytes(length), length
            continue
        assert payload_bytes(payload, copies=6) == stated.bytes(length), length
        # nothing about a message shows in its size
        assert payload_bytes(codec.encode(torch.zeros(length), seeded()())) == stated.bytes(length)
        assert all(part.shape[:2] == (2, 3) for part in payload)


@pytest.mark.slow
@pytest.mark.cover(31)
@pytest.mark.parametrize("dtype", FORMATS)
def test_messages_keep_their_shape_and_dtype(codec: Codec, dtype: torch.dtype) -> None:
    for length in LENGTHS:
        for lead in ((), (3,), (1, 2)):
            found = codec.round_trip(spread(*lead, length, dtype=dtype), seeded())
            assert found.shape == (*lead, length)
            assert found.dtype == dtype
            assert found.isfinite().all()


@pytest.mark.slow
@pytest.mark.cover(50)
@pytest.mark.parametrize("dtype", DTYPES)
def test_batched_encoding_equals_per_message_encoding(codec: Codec, dtype: torch.dtype) -> None:
    for length in (1, 7, 45):
        x = spread(2, 3, length, dtype=dtype) * torch.tensor([1.0, 1e3, 1e-3], dtype=dtype)[:, None]
        # also where the messages lie in between each other
        for many in (x, x.movedim(-1, 0).contiguous().movedim(0, -1)):
            together = codec.round_trip(many, seeded())
            for r in range(2):
                for f in range(3):
                    alone = codec.round_trip(x[r, f].clone(), of_message(seeded(), (2, 3), (r, f)))
                    assert torch.equal(together[r, f], alone)


@pytest.mark.slow
def test_noise_broadcasts_across_messages(codec: Codec) -> None:
    """Groups of an axis draw the same noise: it has size one where they are counted."""
    x = spread(2, 3, 20)

    def begin() -> Noise:
        noise = seeded()()
        return lambda shape: noise((1, *shape[1:]))

    assert torch.equal(codec.round_trip(x, begin)[1], codec.round_trip(x[1], seeded()))


@pytest.mark.slow
def test_round_trip_is_deterministic_given_the_seed(codec: Codec) -> None:
    x = spread(3, 50)
    assert torch.equal(codec.round_trip(x, seeded(4)), codec.round_trip(x, seeded(4)))
    if codec.random == "no":
        assert torch.equal(codec.round_trip(x), codec.round_trip(x, seeded(5)))


@pytest.mark.slow(quick=28)
@pytest.mark.parametrize("dtype", DTYPES)
def test_zeros_are_preserved_as_declared(case: tuple[Codec, Stated], dtype: torch.dtype) -> None:
    codec, stated = case
    for length in (1, 6, 40):
        assert not codec.round_trip(torch.zeros(2, length, dtype=dtype), seeded()).any()
    x = spread(100, dtype=dtype) * (torch.arange(100) % 3 == 0)
    found = codec.round_trip(x, seeded())
    assert bool((found[x == 0] == 0).all()) == stated.keeps_zero
    assert found.any()


@pytest.mark.slow(quick=36)
@pytest.mark.cover("pairs")
@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("dtype", DTYPES)
def test_non_finite_values_propagate_only_to_their_message(
    case: tuple[Codec, Stated], bad: float, dtype: torch.dtype
) -> None:
    codec, stated = case
    if math.isinf(bad) and not stated.keeps_infinity:
        return  # tests/worker/codecs/test_casts.py: fp16 saturates
    for length in (1, 5, 30):
        for place in {0, length // 2, length - 1}:
            x = spread(3, length, dtype=dtype)
            x[1, place] = bad
            seen = ~codec.round_trip(x, seeded()).isfinite().all(-1)
            assert seen.tolist() == [False, True, False]


@pytest.mark.slow
def test_input_is_not_modified_in_place(codec: Codec) -> None:
    x = spread(2, 40)
    before, version = x.clone(), x._version
    codec.round_trip(x, seeded())
    assert torch.equal(x, before)
    assert x._version == version


@pytest.mark.slow
@pytest.mark.parametrize("dtype", DTYPES)
def test_round_trip_commutes_with_power_of_two_scaling(codec: Codec, dtype: torch.dtype) -> None:
    x = spread(2, 30, dtype=dtype)
    for factor in (2.0**-5, 2.0**7):
        assert torch.equal(codec.round_trip(factor * x, seeded()), factor * codec.round_trip(x, seeded()))


def test_round_trip_commutes_with_negation_unless_stochastic(codec: Codec) -> None:
    if codec.random == "own":
        return  # noise rounds up, not away from zero
    x = spread(2, 30)
    assert torch.equal(codec.round_trip(-x, seeded()), -codec.round_trip(x, seeded()))


@pytest.mark.slow(quick=2)
@pytest.mark.cover(34)
def test_error_satisfies_the_declared_contraction_bound(case: tuple[Codec, Stated]) -> None:
    """What error feedback needs, on average over the noise."""
    codec, stated = case
    if stated.contraction is None:
        return
    for length in (1, 6, 40, 230):
        for message in (spread(length), torch.randn(length, generator=torch.Generator().manual_seed(1))):
            x = message.double().expand(400, length)
            errors = (codec.round_trip(x, seeded()) - x).square().sum(-1)
            energy = message.double().square().sum()
            chance = 4 * errors.std() / math.sqrt(len(errors))
            assert errors.mean() <= (1 - stated.contraction(length)) * energy + chance + 1e-12 * energy
            assert (errors <= energy * (1 + 1e-6)).all()


def test_unbiased_codecs_equal_the_input_in_expectation(case: tuple[Codec, Stated]) -> None:
    codec, stated = case
    if not stated.unbiased:
        return
    draws = 10_000
    message = torch.tensor([3.0, -1.3, 0.07, 0.4, -2.2, 0.0, 1.0], dtype=torch.float64)
    found = codec.round_trip(message.expand(draws, -1), seeded())
    assert found.std(0).max() > 0, "nothing was drawn"
    sigma = found.std(0) / math.sqrt(draws)
    assert ((found.mean(0) - message).abs() <= 4 * sigma + 1e-6).all()


@pytest.mark.slow
def test_codecs_declared_biased_have_measurable_bias(case: tuple[Codec, Stated]) -> None:
    """The law above would see it: its message is not on the lattice of those that round to the nearest."""
    codec, stated = case
    message = torch.tensor([3.0, -1.3, 0.07, 0.4, -2.2, 0.0, 1.0], dtype=torch.float64)
    missed = (codec.round_trip(message.expand(2000, -1), seeded()).mean(0) - message).abs().max()
    assert stated.unbiased or stated.whole or missed > 1e-6


@pytest.mark.slow
def test_lossless_codecs_round_trip_exactly(case: tuple[Codec, Stated]) -> None:
    codec, stated = case
    for length in (1, 8, 45):
        x = spread(2, length)
        assert torch.equal(codec.round_trip(x, seeded()), x) or not stated.whole


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("topk(fraction=0)", "fraction: got 0.0.*above 0"),
        ("topk(fraction=1.5)", "fraction: .*1.5.*0 to 1"),
        ("topk(k=0)", "k: got 0;.*above zero"),
        ("topk(k=3, fraction=0.1)", "both k = 3 .*fraction = 0.1"),
        ("topk(k=9, chunk=4)", "k = 9 .*at most 4"),
        ("topk(values=int8)", "values: .*'fp32'"),
        ("randk(chunk=5)", "setting 'chunk'.*fraction"),
        ("randk(fraction=-1)", "fraction: .*-1.*0 to 1"),
        ("int8(bucket=0)", "bucket: got 0;.*above zero"),
        ("int8(rounding=up)", "rounding: .*'stochastic' or 'nearest'"),
        ("int8(scale=min)", "scale: .*'max' or 'norm'"),
        ("fp8_e4m3(block=-1)", "block: got -1;.*above zero"),
        ("qsdp(bits=1)", "bits: got 1;.*2 to 16"),
        ("sparseloco(chunk=5000)", "chunk: got 5000;.*1 to 4096"),
        ("sparseloco(k=65, chunk=64)", "k = 65 .*at most 64"),
        ("natural(rounding=down)", "rounding: .*'stochastic' or 'nearest'"),
        ("sign(scale=2)", "unknown setting 'scale'"),
    ],
)
def test_invalid_settings_are_rejected(text: str, match: str) -> None:
    with pytest.raises(InputError, match=match):
        codec_named(text)


class AboveTheMean(Codec):
    """As many numbers as are above the mean: how many, the data says."""

    name: ClassVar[str] = "above_the_mean"

    def encode(self, x: Tensor, noise: Noise) -> Payload:
        most = int((x.abs() > x.abs().mean(-1, keepdim=True)).sum(-1).max())
        places = x.abs().topk(most, -1).indices
        return x.gather(-1, places), places

    def decode(self, payload: Payload, length: int, dtype: torch.dtype, noise: Noise) -> Tensor:
        values, places = payload
        return torch.zeros(*values.shape[:-1], length, dtype=dtype).scatter(-1, places, values.to(dtype))


def test_data_dependent_payload_size_is_rejected() -> None:
    """Engines encode other messages together, and booked other bytes for one run."""
    codec = AboveTheMean()
    codec.round_trip(torch.tensor([[1.0, 1.0, 1.0, 9.0], [2.0, 2.0, 2.0, 9.0]]))
    codec.round_trip(torch.tensor([1.0, 1.0, 9.0, 9.0, 9.0]))  # another length
    with pytest.raises(InputError, match=r"'above_the_mean'.* 4 .*24 bytes.* 12 .*size"):
        codec.round_trip(torch.tensor([1.0, 1.0, 9.0, 9.0]))
