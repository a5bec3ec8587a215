"""Small modules that use their parameters in the ways that streaming must follow, or must recognize."""

from functools import partial

import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

WIDTH = 8


def data():
    tokens = torch.randint(11, (64, 5))
    return torch.utils.data.TensorDataset(tokens, tokens.roll(1, 1))


def loss(scores, targets):
    return F.cross_entropy(scores.flatten(0, 1), targets.flatten())


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(11, WIDTH)
        self.blocks = nn.ModuleList(self.make_block() for _ in range(3))
        self.head = nn.Linear(WIDTH, 11)

    def make_block(self):
        return nn.Sequential(nn.Linear(WIDTH, 3 * WIDTH), nn.Tanh(), nn.Linear(3 * WIDTH, WIDTH))

    def run_blocks(self, x, tokens):
        for block in self.blocks:
            x = x + block(x)
        return x

    def forward(self, tokens):
        return self.head(self.run_blocks(self.embed(tokens), tokens))


class Penalized(Plain):
    """Reads the weights of all units in one operation, after their turn."""

    def run_blocks(self, x, tokens):
        weights = [param for param in self.parameters() if param.shape == (3 * WIDTH, WIDTH)]
        return super().run_blocks(x, tokens) * (1 + torch.stack(weights).square().mean())


class Tied(Plain):
    def __init__(self):
        super().__init__()
        self.head.weight = self.embed.weight
        self.blocks[2][0].weight = self.blocks[0][0].weight


class Looped(Plain):
    def run_blocks(self, x, tokens):
        return super().run_blocks(super().run_blocks(x, tokens), tokens)


class Routed(Plain):
    """Each batch skips a unit, and may run the others in reverse, so that workers wait for different ones."""

    def run_blocks(self, x, tokens):
        for index in range(3)[:: 1 if tokens[0, 1] % 2 else -1]:
            if index != tokens[0, 0] % 3:
                x = x + self.blocks[index](x)
        return x


class Checkpointed(Plain):
    is_reentrant = False

    def run_blocks(self, x, tokens):
        for block in self.blocks:
            x = x + checkpoint(block, x, use_reentrant=self.is_reentrant and x.requires_grad)
        return x


class Reentrant(Checkpointed):
    is_reentrant = True


class Frozen(Plain):
    def __init__(self):
        super().__init__()
        self.embed.requires_grad_(False)
        self.blocks[:2].requires_grad_(False)
        self.blocks[2].unused = nn.Parameter(torch.ones(3))


class Encoder(Plain):
    """Its layers have a fused kernel for evaluation, which hooks or subclasses of Tensor would turn off."""

    def make_block(self):
        return nn.TransformerEncoderLayer(WIDTH, 2, 16, dropout=0.0, batch_first=True)


class Recurrent(Plain):
    """An LSTM keeps its own list of its weights."""

    def make_block(self):
        return nn.LSTM(WIDTH, WIDTH, batch_first=True)

    def run_blocks(self, x, tokens):
        for block in self.blocks:
            x = block(x)[0]
        return x


class Convolutional(Plain):
    def make_block(self):
        block = nn.Sequential(nn.Conv2d(WIDTH, WIDTH, 3, padding=1), nn.BatchNorm2d(WIDTH))
        return block.to(memory_format=torch.channels_last)

    def run_blocks(self, x, tokens):
        return super().run_blocks(x.mT.unsqueeze(-1), tokens).squeeze(-1).mT


class Dropped(Plain):
    def make_block(self):
        return nn.Sequential(super().make_block(), nn.Dropout(0.3))


class Clamped(Plain):
    def forward(self, tokens):
        self.head.bias.data.clamp_(-1, 1)
        return super().forward(tokens)


class Rescaling(Plain):
    def forward(self, tokens):
        if not self.training:
            self.head.weight.data.div_(2)
        return super().forward(tokens)


class Aliased(Plain):
    def __init__(self):
        super().__init__()
        self.transposed = self.head.weight.detach().t()

    def forward(self, tokens):
        return super().forward(tokens) + self.transposed[0]


class Caching(Plain):
    row = None

    def forward(self, tokens):
        if self.row is None:
            self.row = self.head.weight.detach()[:, 0]
        return super().forward(tokens) + self.row


class ReentrantLoop(Reentrant):
    def run_blocks(self, x, tokens):
        return super().run_blocks(super().run_blocks(x, tokens), tokens)


class OwnHooks(Plain):
    """Saves the parameters themselves for backward, where no pager sees their use."""

    def run_blocks(self, x, tokens):
        with torch.autograd.graph.saved_tensors_hooks(lambda y: y if y.is_leaf else y.detach(), lambda y: y):
            return super().run_blocks(x, tokens) * self.blocks[0][2].bias + self.blocks[1][2].bias


class Selective(Plain):
    def run_blocks(self, x, tokens):
        contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.addmm.default])
        for block in self.blocks:
            x = x + checkpoint(block, x, use_reentrant=False, context_fn=contexts)
        return x


class SelfTaught(Plain):
    def forward(self, tokens):
        with torch.inference_mode():
            target = super().forward(tokens.flip(1))
        return super().forward(tokens) - target.clone()


class Functional(Plain):
    def run_blocks(self, x, tokens):
        return x + torch.func.grad(lambda y: self.blocks[0](y).sum())(x)


class Counting(Plain):
    """Its subclasses change after the four steps that the trial passes see."""

    def __init__(self):
        super().__init__()
        self.register_buffer("step", torch.zeros((), dtype=torch.long))

    def forward(self, tokens):
        self.step += self.training
        self.prepare(int(self.step))
        return super().forward(tokens)

    def prepare(self, step):
        pass


class Alternating(Counting):
    def prepare(self, step):
        for index, block in enumerate(self.blocks):
            block.requires_grad_(step % 3 == index)


class EarlyFreeze(Counting):
    def prepare(self, step):
        if step >= 3:
            self.blocks[1].requires_grad_(False)


class LateThaw(Counting):
    def prepare(self, step):
        self.embed.requires_grad_(step > 4)
        self.blocks[0].requires_grad_(step > 4)


class LateInPlace(Counting):
    def run_blocks(self, x, tokens):
        gate = super().run_blocks(x, tokens).sigmoid()
        return gate.mul_(2) if self.step > 4 else gate


class LateView(Counting):
    def prepare(self, step):
        if step == 5:
            self.row = self.head.weight.detach()[0]


class LateFunctional(Counting):
    def run_blocks(self, x, tokens):
        return (Functional if self.step > 4 else Plain).run_blocks(self, x, tokens)


class LateHooks(Counting):
    def run_blocks(self, x, tokens):
        if self.step > 4:
            with torch.autograd.graph.saved_tensors_hooks(lambda y: y if y.is_leaf else y.detach(), lambda y: y):
                x = x * self.blocks[1][2].bias * self.blocks[2][2].bias
        return super().run_blocks(x, tokens)
