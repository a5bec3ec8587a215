"""simdist's hooks on saved tensors work around a model that checkpoints selectively."""

from functools import partial

import torch
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from simdist._src.worker.program.saved_tensors import hook_saved_tensors


def test_hooks_see_the_saved_tensors_around_a_selective_checkpoint():
    x = torch.full((2, 2), 0.1, requires_grad=True)
    contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.mm.default])
    saved = []

    def pack(tensor):
        saved.append(tensor.detach())
        return len(saved) - 1

    with hook_saved_tensors(pack, saved.__getitem__):
        y = checkpoint(lambda x: (x @ x).sin(), x, use_reentrant=False, context_fn=contexts).exp()
    assert torch.equal(saved[-1], y)
    assert torch.equal(*torch.autograd.grad(y.sum(), x), *torch.autograd.grad((x @ x).sin().exp().sum(), x))
