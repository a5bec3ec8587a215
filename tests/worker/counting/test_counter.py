"""The work that the counter finds in sequences of operators, against values computed by hand."""

import pytest
import torch

from simdist._src.worker.counting.counter import WorkCounter, call_uncounted, time_matmuls_as
from simdist._src.worker.counting.meta_operators import call_on_meta, list_tensors
from simdist._src.worker.counting.operator_work import RADIX_OPS_PER_ELEMENT
from simdist._src.worker.counting.work import Work, find_excess
from simdist._src.worker.linalg.costs import cholesky_cost, householder_qr_cost, triangular_solve_cost

ROWS, COLUMNS = 256, 128
N = ROWS * COLUMNS
#: The bytes of one pass over a matrix.
PASS = 4 * N
SELECTION = 5 * RADIX_OPS_PER_ELEMENT
INDICES = torch.arange(10)


def count(function, device="meta", shape=(ROWS, COLUMNS)):
    inputs = [torch.ones(shape, device=device) for _ in range(2)]
    counter = WorkCounter(inputs)
    with counter.watch():
        results = function(*inputs)
    counter.flow.store(list_tensors(results))
    return counter


@pytest.mark.parametrize("device", ["meta", "cpu"])
@pytest.mark.parametrize(
    ("function", "flops", "memory_bytes", "kernels"),
    [
        (lambda x, y: (x * y).sqrt().add(x, alpha=2), 4 * N, 3 * PASS, 1),
        (lambda x, y: x.mul_(2).add_(y), 2 * N, 3 * PASS, 1),
        (lambda x, y: (x, y.mT, torch.zeros_like(x) + 1), 0, 0, 0),
        (lambda x, y: x[:64].bfloat16(), 0, 3 * PASS / 8, 1),
        (lambda x, y: x[:192] + x[64:], 3 * N / 4, 7 * PASS / 4, 1),
        (lambda x, y: x * y[:1].expand_as(x), N, 2 * PASS + 4 * COLUMNS, 1),
        (lambda x, y: x / x.sum(-1, keepdim=True), 2 * N, 2 * PASS, 1),
        (lambda x, y: x / x.sum(), 2 * N, 3 * PASS + 4, 2),
        (lambda x, y: x.sum(-1) * y.sum(), 2 * N + ROWS, 2 * PASS + 3 * 4 * ROWS + 4, 2),
        (lambda x, y: (x + y) @ y.mT, N, 2 * PASS, 1),
        (lambda x, y: x.topk(1).values, SELECTION * N, PASS + 4 * ROWS, 1),
        (lambda x, y: x.abs().flatten().topk(1).values, (1 + SELECTION) * N, 7 * PASS, 20),
        (lambda x, y: x.sort().values, 28 * N, 2 * PASS, 1),
        (lambda x, y: x.flatten().sort().values, SELECTION * N, 25 * PASS, 19),
        (lambda x, y: x.flatten().gather(0, INDICES), 0, 320 + 40, 1),
        (lambda x, y: x.new_zeros(N).scatter(0, INDICES, y[0, :10]), 10, PASS + 640 + 40, 2),
        (lambda x, y: x - call_uncounted(lambda: y.sin(), [y]), N, 3 * PASS, 1),
        (lambda x, y: 2 * call_uncounted(lambda: y.sin(), [x + y]), N, 3 * PASS, 1),
    ],
)
def test_elementwise_operators_are_fused(function, flops, memory_bytes, kernels, device):
    assert count(function, device).elementwise_work == Work(flops, memory_bytes, kernels)


def test_operators_are_not_fused_across_a_read_of_values():
    work = count(lambda x, y: x * float((x * y).sum()), "cpu").elementwise_work
    assert work == Work(3 * N, 4 * PASS, 2)


def test_matmuls_and_factorizations_have_the_costs_of_their_kernels():
    def function(x, y):
        upper = torch.linalg.cholesky_ex(x.mT @ x).L
        return torch.linalg.solve_triangular(upper, y, upper=True, left=False), torch.linalg.qr(y)

    gram, *others = count(function, shape=(3, 8, 4)).matrix_work
    assert gram == Work(3 * 2 * 8 * 16, 3 * 4 * (32 + 16), 1, "products", "float32", 3)
    costs = cholesky_cost(4, 3), triangular_solve_cost(8, 4, 3), householder_qr_cost(8, 4, 3)
    assert others == [Work(c.flops, 4 * c.numbers, c.kernels, c.work, "float32", 3, c.is_batched) for c in costs]


def test_a_fused_product_and_sum_costs_what_the_two_operators_do():
    fused = count(lambda x, y: x.baddbmm_(y, y.mT), shape=(3, 8, 8))
    plain = count(lambda x, y: x + y @ y.mT, shape=(3, 8, 8))
    assert (fused.matrix_work, fused.elementwise_work) == (plain.matrix_work, plain.elementwise_work)


def test_matmuls_can_be_timed_as_other_kernels():
    def function(x, y):
        with time_matmuls_as(torch.bfloat16, symmetric=True):
            products = x @ x.mT, x @ y.mT
        return products, x @ x.mT

    found = [(part.flops, part.memory_bytes, part.format) for part in count(function, shape=(4, 8)).matrix_work]
    assert found == [(128, 2 * 48, "bfloat16"), (256, 2 * 80, "bfloat16"), (256, 4 * 48, "float32")]


@pytest.mark.parametrize(
    ("func", "arguments"),
    [
        (torch.ops.aten.add.Tensor, [torch.ones(3, 1, 2).half(), torch.ones(4, 1)]),
        (torch.ops.aten.mul.Tensor, [torch.ones(3).half(), torch.ones((), dtype=torch.float64)]),
        (torch.ops.aten.gt.Scalar, [torch.ones(0, 3), 1]),
        (torch.ops.aten.bmm.default, [torch.ones(2, 3, 4), torch.ones(2, 4, 5)]),
        (torch.ops.aten.linalg_qr.default, [torch.ones(2, 5, 3)]),
        (torch.ops.aten.amax.default, [torch.ones(2**11, 2**10), [0]]),
    ],
)
def test_operators_on_meta_tensors_give_the_shapes_of_real_ones(func, arguments):
    first, *others = arguments
    found, real = call_on_meta(func, [first.to("meta"), *others], {}), func(*arguments)
    assert [(x.shape, x.dtype, x.is_meta) for x in list_tensors(found)] == [
        (x.shape, x.dtype, True) for x in list_tensors(real)
    ]


def test_each_declared_amount_adds_only_its_excess():
    declared = [Work(30.0, 8.0, 4, "solves"), Work(10.0, 0.0, 0)]
    assert find_excess(declared, [Work(20.0, 6.0, 1, "products")]) == [Work(15.0, 2.0, 3, "solves"), Work(5.0)]
    assert find_excess(declared, [Work(40.0, 9.0, 4)]) == []
