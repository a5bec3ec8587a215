"""Local steps with a rare synchronization, on the models that the arguments name. Prints how often blocks ran."""

import itertools
import os
import sys

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.checkpoint import checkpoint

STEPS, PERIOD, WIDTH = 34, 17, 64
calls = itertools.count()
penalties = []


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH))

    def forward(self, x):
        next(calls)
        return x + self.layers(x)


def add_penalty(x):
    penalties.append((x @ x.mT).mean())


class Model(nn.Module):
    def __init__(self, style):
        super().__init__()
        self.style = style
        self.depth = 2
        self.embedding = nn.Embedding(100, WIDTH)
        self.blocks = nn.ModuleList([Block(), Block()])
        self.count = 0

    def forward(self, tokens):
        x = self.embedding(tokens)
        for block in self.blocks[: int(os.environ.get("DEPTH", self.depth))]:
            is_checkpointed = self.style in ("checkpoint", "reentrant")
            x = checkpoint(block, x, use_reentrant=self.style == "reentrant") if is_checkpointed else block(x)
            tokens.sum().item()
        if self.style == "penalty":
            add_penalty(x)
        if self.style == "counter":
            self.count += 1
            if self.count % 41 == 0:
                dist.all_reduce(x.detach().clone())
        return {"logits": x @ self.embedding.weight.T, "inputs": [tokens, None]}


def build(style):
    if style == "transformers":
        from transformers import LlamaConfig, LlamaForCausalLM

        sizes = {"hidden_size": WIDTH, "intermediate_size": WIDTH, "num_hidden_layers": 2, "num_attention_heads": 2}
        model = LlamaForCausalLM(LlamaConfig(vocab_size=100, **sizes)).cuda()
        model.model.norm.forward = lambda x: (next(calls), x)[1]
        return model
    model = Model(style).cuda()
    if style == "compiled":
        return torch.compile(model)
    if style == "fsdp":
        for module in (*model.blocks, model):
            fully_shard(module)
    return nn.parallel.DistributedDataParallel(model, bucket_cap_mb=0.01) if style == "ddp" else model


def main():
    dist.init_process_group("nccl")
    models = {style: build(style) for style in sys.argv[1:]}
    params = [x for model in models.values() for x in model.parameters()]
    optimizer = torch.optim.AdamW(params, foreach=False)
    outer_state = []
    for step in range(1, STEPS + 1):
        if step == 25 and "shrinking" in models:
            models["shrinking"].depth = 1
        if step == 25 and "hidden" in models:
            os.environ["DEPTH"] = "1"
        for model in 2 * list(models.values()):
            with torch.autocast("cuda", torch.bfloat16):
                loss = model(torch.randint(100, (8, 16), device="cuda"))["logits"].mean()
            (loss + sum(penalties)).backward()
            penalties.clear()
        optimizer.step()
        optimizer.zero_grad()
        if step % 10 == 1:  # logging, which the first replayed step meets
            loss.item()
        if int(optimizer.state[params[0]]["step"]) % PERIOD == 0:
            outer_state = outer_state or [torch.zeros(2**21, device="cuda")]
            dist.all_reduce(outer_state[0])
    if dist.get_rank() == 0:
        print("calls", next(calls))


if __name__ == "__main__":
    main()
