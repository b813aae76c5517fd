"""Finite values round-trip within the bound. Any bytes decode to finite values or are refused."""

import pytest
import torch
from hypothesis import example, given, settings
from hypothesis import strategies as st

from lab.trainer.helpers import error_bound
from p2ptrain.protocol.errors import ManifestError, WeightsError
from p2ptrain.trainer.weights import codecs
from p2ptrain.trainer.weights.codecs import CHUNK, CODECS, find, size

LIMITS = {"f32": 3.4e38, "bf16": 3.38e38, "int8": 1.6e38, "topk": 3.4e38, "topk3": 3.4e38, "topk10": 3.4e38}
SPARSE = [name for name, codec in CODECS.items() if not codec.whole]

every_codec = pytest.mark.parametrize("codec", CODECS.values(), ids=list(CODECS))
every_sparse_codec = pytest.mark.parametrize("codec", [find(name) for name in SPARSE], ids=SPARSE)

counts = st.one_of(st.integers(1, 50), st.sampled_from([1023, 1024, 1025, 2048, 4095, 4096, 4097, 9000]))
LARGE = 64 * 4096 + 1
spreads = st.sampled_from([0.0, 1e-45, 1e-40, 1e-3, 1.0, 1e30, 3e37])
outliers = st.lists(
    st.tuples(st.integers(0, 10**6), st.floats(allow_nan=False, allow_infinity=False, width=32)), max_size=5
)


def vector_of(count, spread, outliers, seed):
    numbers = torch.empty(count).uniform_(-1, 1, generator=torch.Generator().manual_seed(seed)) * spread
    for index, value in outliers:
        numbers[index % count] = value
    return numbers


@every_codec
@settings(max_examples=30)
@given(counts, spreads, outliers, st.integers(0, 2**32))
@example(1, 0.0, [], 0)
@example(LARGE, 1.0, [(5, 1e30)], 0)
@example(4096, 1e-3, [(5, 1e30), (2000, -1e30)], 0)
@example(1024, 0.0, [(5, 1e-45)], 0)
def test_finite_values_round_trip_within_the_bound(codec, count, spread, outliers, seed):
    vector = vector_of(count, spread, outliers, seed).clamp_(-LIMITS[codec.name], LIMITS[codec.name])
    before = vector.clone()
    data = codec.encode(vector)
    assert data.dtype == torch.uint8
    assert len(data) == size(codec, count)
    back = codec.decode(data, count)
    assert (back.shape, back.dtype) == ((count,), torch.float32)
    assert bool(torch.isfinite(back).all())
    exact, bound = vector.double(), error_bound(codec, vector).double()
    assert bool(((back.double() - exact).abs() <= bound).all())
    assert torch.equal(vector, before)
    assert torch.equal(codec.encode(vector), data)


@every_codec
@pytest.mark.parametrize("value", [torch.nan, torch.inf, -torch.inf])
@pytest.mark.parametrize("count", [1, 4096, 5000])
def test_values_that_are_not_finite_are_refused(codec, value, count):
    for index in (0, count // 2, count - 1):
        vector = torch.zeros(count)
        vector[index] = value
        with pytest.raises(WeightsError, match="not finite"):
            codec.encode(vector)


@pytest.mark.parametrize("name", ["bf16", "int8"])
def test_values_out_of_range_are_refused(name):
    with pytest.raises(WeightsError, match="out of range"):
        find(name).encode(torch.tensor([1.0, 3.4028e38]))


@every_codec
@pytest.mark.attack
@settings(max_examples=30)
@given(st.sampled_from([1, 2, 99, 101, 1025, 4096, 4097, 9000]), st.integers(0, 2**32), st.booleans())
def test_any_bytes_give_finite_values_or_are_refused(codec, count, seed, mutant):
    """Pure noise is nearly always refused, so also try valid data with a few bytes changed."""
    generator = torch.Generator().manual_seed(seed)
    noise = torch.randint(0, 256, (size(codec, count),), dtype=torch.uint8, generator=generator)
    data = noise
    if mutant:
        data = codec.encode(torch.randn(count, generator=generator)).clone()
        indices = torch.randint(0, len(data), (3,), generator=generator)
        data[indices] = noise[indices]
    try:
        back = codec.decode(data, count)
    except WeightsError:
        return
    assert len(back) == count
    assert bool(torch.isfinite(back).all())


@pytest.mark.attack
@pytest.mark.parametrize("name", ["int8", *SPARSE])
@pytest.mark.parametrize("scale", [torch.nan, torch.inf, -torch.inf, -1.0])
def test_invalid_scales_are_refused(name, scale):
    codec = find(name)
    data = codec.encode(torch.randn(5000))
    scales = data[: codec.parts(5000)[0].size_bytes].view(torch.float32)
    for index in (0, len(scales) - 1):
        bad = data.clone()
        bad[4 * index : 4 * index + 4] = torch.tensor([scale]).view(torch.uint8)
        with pytest.raises(WeightsError):
            codec.decode(bad, 5000)


@pytest.mark.attack
def test_extreme_int8_scales_are_refused():
    for scale in (0.0, 1e-39, 2.0**121):
        data = find("int8").encode(torch.ones(10))
        data[:4] = torch.tensor([scale]).view(torch.uint8)
        with pytest.raises(WeightsError):
            find("int8").decode(data, 10)


@every_sparse_codec
@pytest.mark.attack
def test_invalid_indices_are_refused(codec):
    count = CHUNK + 200
    data = codec.encode(torch.randn(count))
    scales, indices, _ = (part.size_bytes for part in codec.parts(count))
    good = codecs.unpack_indices(data[scales : scales + indices], indices // 3 * 2)

    def refused(change):
        bad, changed = data.clone(), good.clone()
        change(changed)
        bad[scales : scales + indices] = codecs.pack_indices(changed)
        with pytest.raises(WeightsError):
            codec.decode(bad, count)

    in_chunk = codec.parts(CHUNK)[2].size_bytes * 4
    assert in_chunk > 2

    def swap(p):
        p[:2] = p[:2].flip(0)

    def double(p):
        p[1] = p[0]

    def outside(p):
        last = (p[1:] < p[:-1]).nonzero()[0] + 1  # the first index of the second chunk
        p[last] = 4095

    refused(swap)
    refused(double)
    refused(outside)


@every_sparse_codec
def test_top_k_keeps_signs_and_approximate_magnitudes(codec):
    torch.manual_seed(1)
    vector = torch.randn(3 * CHUNK + 300)
    back = codec.decode(codec.encode(vector), len(vector))
    for begin in range(0, len(vector), CHUNK):
        chunk, drawn = vector[begin : begin + CHUNK], back[begin : begin + CHUNK]
        kept = drawn != 0
        count = int(kept.sum())
        assert count == -(-len(chunk) * int(codec.name[4:] or 1) // 100)
        assert torch.equal(chunk.abs().topk(count).indices.sort().values, kept.nonzero().squeeze(1))
        assert torch.equal(drawn[kept].sign(), chunk[kept].sign())
        assert drawn.abs().unique().numel() <= 3
        assert float((drawn - chunk)[kept].norm() / chunk[kept].norm()) < 0.2


@every_sparse_codec
@settings(max_examples=15)
@given(counts, spreads, outliers, st.integers(0, 2**32))
@example(LARGE, 1.0, [], 0)
def test_the_residual_is_smaller_than_the_input(codec, count, spread, outliers, seed):
    """Error feedback stays bounded: a chunk of n values sends at least 1/n of its squared norm."""
    vector = vector_of(count, spread, outliers, seed)
    left = (vector.double() - codec.decode(codec.encode(vector), count).double()).square()
    for begin in range(0, count, CHUNK):
        squares = vector[begin : begin + CHUNK].double().square()
        limit = (1 - 1 / len(squares)) * float(squares.sum())
        assert float(left[begin : begin + CHUNK].sum()) <= limit * (1 + 1e-5) + 1e-80


@settings(max_examples=50)
@given(st.lists(st.integers(0, 4095), min_size=1, max_size=20), st.lists(st.integers(0, 3), min_size=1))
def test_bits_round_trip(indices, values):
    packed = codecs.pack_indices(torch.tensor(indices))
    assert len(packed) == codecs.indices_bytes(len(indices))
    assert codecs.unpack_indices(packed, len(indices)).tolist() == indices
    packed = codecs.pack_values(torch.tensor(values))
    assert len(packed) == codecs.values_bytes(len(values))
    assert codecs.unpack_values(packed, len(values)).tolist() == values


def test_the_bytes_never_change():
    numbers = torch.tensor([1.0, -2.0, 0.5])
    assert find("f32").encode(numbers).numpy().tobytes().hex() == "0000803f000000c00000003f"
    assert find("bf16").encode(numbers).numpy().tobytes().hex() == "803f00c0003f"
    assert find("int8").encode(numbers).numpy().tobytes().hex() == "0402813c408120"
    sparse = torch.tensor(
        [*torch.tensor([0.5, 3.0]).view(torch.uint8).tolist(), 3, 0, 0, 0b11], dtype=torch.uint8
    )
    assert find("topk").decode(sparse, 5).tolist() == [0, 0, 0, -3, 0]
    assert torch.equal(find("topk").encode(torch.tensor([0, 1, 0, -2.0, 0]))[8:], sparse[8:])
    indices = torch.tensor([0x123, 0xABC, 0xDEF])
    assert codecs.pack_indices(indices).numpy().tobytes().hex() == "23c1abef0d00"
    assert codecs.pack_values(torch.tensor([1, 2, 3, 0, 3])).numpy().tobytes().hex() == "3903"


def test_an_unknown_codec_is_refused():
    with pytest.raises(ManifestError, match="no codec `f8`"):
        find("f8")


@pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no GPU")
@every_codec
def test_a_gpu_reads_what_a_cpu_writes_and_the_reverse(codec):
    vector = torch.randn(3 * CHUNK + 300)
    here, there = codec.encode(vector), codec.encode(vector.cuda())
    assert torch.equal(codec.decode(here.cuda(), len(vector)).cpu(), codec.decode(here, len(vector)))
    assert torch.equal(codec.decode(there.cpu(), len(vector)), codec.decode(there, len(vector)).cpu())
