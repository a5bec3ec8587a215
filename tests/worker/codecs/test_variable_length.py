"""The threshold and FedZip codecs against plain loops and their byte formulas, and the base class's checks."""

import math
import zlib

import numpy as np
import pytest
import torch

from simdist._src.worker.codecs import VariableLengthCodec, codec_named, payload_bytes, silent
from simdist._src.worker.codecs.symbol_coding import SYMBOL_CODES
from simdist.errors import InputError
from tests.worker.codecs.noises import of_message, seeded, spread


def normal(length, seed=0):
    return torch.randn(length, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize(("values", "width"), [("fp32", 4), ("bf16", 2), ("fp64", 8)])
def test_an_absolute_threshold_sends_what_reaches_it(values, width):
    codec = codec_named(f"threshold(absolute=2, values={values})")
    x = torch.tensor([[1.0, -2.0, 3.0, 0.0, 8.0], [1.0, 1.5, -1.0, 0.0, 0.5], [0.0, 0.0, 0.0, -4.0, 1.0]])
    assert torch.equal(codec.round_trip(x), x * (x.abs() >= 2))
    assert [payload_bytes(codec.encode(row, silent)) for row in x] == [4 + kept * (width + 4) for kept in (3, 0, 1)]


def test_a_relative_threshold_is_a_multiple_of_the_rms_and_keeps_the_largest():
    x = normal(1000)
    assert torch.equal(codec_named("threshold").round_trip(x), x * (x.abs() >= 2 * x.square().mean().sqrt()))
    assert codec_named("threshold").round_trip(torch.tensor([1.0, -1.5, 1.0])).tolist() == [0, -1.5, 0]


def quantize_plainly(x, fraction, clusters):
    pruned = torch.where(x.abs() >= x.abs().topk(math.ceil(fraction * len(x))).values[-1], x, 0).double()
    centroids = torch.linspace(pruned.min(), pruned.max(), clusters, dtype=torch.float64)
    for _ in range(4):
        labels = (pruned[:, None] - centroids).abs().argmin(1)
        for label in labels.unique():
            centroids[label] = pruned[labels == label].mean()
    return centroids[labels].float(), labels.bincount(minlength=clusters).tolist()


@pytest.mark.parametrize(("fraction", "clusters"), [(0.2, 3), (1, 3), (0.01, 3), (0.5, 8), (0.25, 2)])
def test_fedzip_equals_plain_pruning_and_k_means_in_every_code(fraction, clusters):
    x, sizes = normal(2000), {}
    expected, counts = quantize_plainly(x, fraction, clusters)
    for code in ("smallest", *SYMBOL_CODES):
        codec = codec_named(f"fedzip(fraction={fraction}, clusters={clusters}, code={code})")
        torch.testing.assert_close(codec.round_trip(x), expected, rtol=1e-6, atol=0)
        sizes[code] = len(codec.compress(x, silent))

    def count_bytes(bits):
        return 1 + 4 * clusters + math.ceil((clusters * 11 + bits) / 8)

    others = len(x) - max(counts)
    assert sizes["smallest"] == min(sizes[code] for code in SYMBOL_CODES)
    assert sizes["addresses"] == count_bytes(11 * others)
    if clusters == 3:
        assert sizes["huffman"] == count_bytes(max(counts) + 2 * others)


@pytest.mark.parametrize("distinct", [1, 2, 5, 256])
def test_fedzip_is_lossless_without_pruning_and_with_enough_clusters(distinct):
    x = spread(distinct)[torch.arange(700) ** 2 % 701 % distinct]
    assert torch.equal(codec_named(f"fedzip(fraction=1, clusters={max(2, distinct)})").round_trip(x), x)


@pytest.mark.parametrize("seed", range(8))
def test_symbol_codes_are_lossless_and_huffman_is_within_a_bit_of_the_entropy(seed):
    rng = np.random.default_rng(seed)
    alphabet, length = int(rng.integers(2, 40)), int(rng.integers(1, 3000))
    symbols = rng.choice(alphabet, length, p=rng.dirichlet(np.full(alphabet, 0.2))).astype(np.uint8)
    counts = np.bincount(symbols, minlength=alphabet).tolist()
    for code in SYMBOL_CODES.values():
        bits = np.append(code.write(symbols, counts), np.ones(7, np.uint8))
        assert np.array_equal(code.read(bits, counts), symbols)
    entropy = sum(count * math.log2(length / count) for count in counts if count)
    assert entropy - 1e-6 <= len(SYMBOL_CODES["huffman"].write(symbols, counts)) <= entropy + length


def test_huffman_coding_is_about_as_long_as_zlibs():
    symbols = np.random.default_rng(0).choice(16, 20_000, p=np.arange(1, 17) / 136).astype(np.uint8)
    deflate = zlib.compressobj(9, zlib.DEFLATED, -15, 9, zlib.Z_HUFFMAN_ONLY)
    theirs = len(deflate.compress(symbols.tobytes()) + deflate.flush())
    # zlib adds its code table and an end-of-block symbol.
    assert 0.99 * theirs <= len(SYMBOL_CODES["huffman"].write(symbols, np.bincount(symbols).tolist())) / 8 <= theirs


def test_address_differences_take_the_bits_of_a_rice_code():
    symbols = np.zeros(40, np.uint8)
    symbols[[0, 3, 30, 39]] = 1
    # The mean gap is 9, so three low bits are sent of each of the gaps 0, 2, 26 and 8.
    assert len(SYMBOL_CODES["differences"].write(symbols, [36, 4])) == 4 * (3 + 1) + 0 + 0 + 3 + 1


class Dropout(VariableLengthCodec):
    """Sends a random half of the elements, whose positions the receiver draws again."""

    name = "dropout"
    random = "own"

    def compress(self, x, noise):
        return x[noise(x.shape) < 0.5].double().view(torch.uint8)

    def decompress(self, data, length, dtype, noise):
        values = data.view(torch.float64).to(dtype) if len(data) else data.to(dtype)
        return torch.zeros(length, dtype=dtype).masked_scatter(noise((length,)) < 0.5, values)


def test_each_message_of_a_batch_gets_its_own_noise():
    x = spread(2, 3, 20)
    batched = Dropout().round_trip(x, seeded())
    assert torch.equal(batched, x * (seeded()()(x.shape) < 0.5))
    assert torch.equal(batched[1, 2], Dropout().round_trip(x[1, 2], of_message(seeded(), (2, 3), (1, 2))))


@pytest.mark.parametrize(
    ("method", "function", "match"),
    [
        ("compress", lambda self, x, noise: x, r"dropout.compress.*float32"),
        ("compress", lambda self, x, noise: (x,), r"dropout.compress.*tuple"),
        ("compress", lambda self, x, noise: noise((int(x[0]),)).byte(), r"3 random.* 1 "),
        ("decompress", lambda self, data, length, dtype, noise: torch.zeros(1), r"dropout.decompress.*\(1,\).*\(2,\)"),
    ],
)
def test_mistakes_in_a_users_codec_are_reported(method, function, match, monkeypatch):
    monkeypatch.setattr(Dropout, method, function)
    with pytest.raises(InputError, match=match):
        Dropout().round_trip(torch.tensor([[1.0, 2.0], [3.0, 4.0]]), seeded())


@pytest.mark.parametrize(
    ("text", "match"),
    [
        ("threshold(absolute=1, relative=3)", "absolute = 1.*relative = 3"),
        ("threshold(absolute=-1)", "absolute.*-1"),
        ("threshold(expected_ratio=0)", "expected_ratio.*0"),
        ("fedzip(clusters=1)", "clusters = 1"),
        ("fedzip(clusters=257)", "clusters = 257"),
    ],
)
def test_bad_settings_are_rejected(text, match):
    with pytest.raises(InputError, match=match):
        codec_named(text)


class Deflated(VariableLengthCodec):
    """A cast to bfloat16, followed by zlib."""

    name = "deflated"

    def compress(self, x, noise):
        raw = x.bfloat16().view(torch.uint8).cpu().numpy().tobytes()
        return torch.frombuffer(bytearray(zlib.compress(raw)), dtype=torch.uint8)

    def decompress(self, data, length, dtype, noise):
        raw = zlib.decompress(data.cpu().numpy().tobytes())
        return torch.frombuffer(bytearray(raw), dtype=torch.bfloat16).to(dtype)


def test_custom_codec_compresses_its_rounded_values():
    codec, x = Deflated(), normal(1000) * (torch.arange(1000) % 10 == 0)
    assert torch.equal(codec.round_trip(x), x.bfloat16().float())
    assert payload_bytes(codec.encode(x, silent)) < x.bfloat16().nbytes / 2
