"""An ordinary FSDP2 training script that knows nothing about simdist.

torchrun --nproc-per-node 4 scenarios/scripts/fsdp2.py
simdist launch --workers 4 --set network.bandwidth=100Mbit/s scenarios/scripts/fsdp2.py
"""

import argparse
from pathlib import Path

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

WIDTH, DEPTH, CONTEXT, BATCH = 128, 4, 32, 4


class ByteModel(nn.Module):
    """A small transformer that returns the logits of the next byte, [batch x context, 256]."""

    def __init__(self) -> None:
        super().__init__()
        self.embed, self.positions = nn.Embedding(256, WIDTH), nn.Embedding(CONTEXT, WIDTH)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.0, batch_first=True, norm_first=True)
            for _ in range(DEPTH)
        )
        self.norm, self.head = nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 256)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x, mask = self.embed(tokens) + self.positions.weight, nn.Transformer.generate_square_subsequent_mask(CONTEXT)
        for block in self.blocks:
            x = block(x, mask.to(x.dtype), is_causal=True)
        logits: torch.Tensor = self.head(self.norm(x).flatten(0, 1))
        return logits


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--bf16", action="store_true", help="gather and compute in bfloat16")
    args = parser.parse_args()

    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = ByteModel()
    policy = MixedPrecisionPolicy(torch.bfloat16, torch.float32) if args.bf16 else MixedPrecisionPolicy()
    for module in (*model.blocks, model):
        fully_shard(module, mp_policy=policy)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

    text = torch.tensor(list(Path(nn.modules.module.__file__).read_bytes()))
    generator = torch.Generator().manual_seed(dist.get_rank())
    for step in range(1, args.steps + 1):
        starts = torch.randint(len(text) - CONTEXT, (BATCH, 1), generator=generator)
        tokens = text[starts + torch.arange(CONTEXT + 1)]
        loss = F.cross_entropy(model(tokens[:, :-1]).float(), tokens[:, 1:].flatten())
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if dist.get_rank() == 0:
            print(f"step {step}: loss {loss.item():.4f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
