"""An ordinary GPU script that trains Llama 3 8B from transformers with FSDP2, and knows nothing about simdist.

simdist launch --shapes-only --max-steps 3 --workers 64 scenarios/scripts/llama_fsdp2.py
"""

import argparse
import os
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.state_dict_saver import save
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

LLAMA3_8B: dict[str, Any] = {
    "vocab_size": 128256,
    "hidden_size": 4096,
    "intermediate_size": 14336,
    "num_attention_heads": 32,
    "num_key_value_heads": 8,
    "max_position_embeddings": 8192,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=10000)
    parser.add_argument("--layers", type=int, default=32)
    parser.add_argument("--context", type=int, default=4096)
    args = parser.parse_args()

    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    mesh = init_device_mesh("cuda", (dist.get_world_size(),))
    torch.manual_seed(0)
    config = LlamaConfig(**LLAMA3_8B, num_hidden_layers=args.layers, use_cache=False)
    model = LlamaForCausalLM(config)
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-4, fused=True)

    generator = torch.Generator().manual_seed(dist.get_rank())
    for step in range(1, args.steps + 1):
        tokens = torch.randint(config.vocab_size, (1, args.context), generator=generator).cuda()
        loss = model(tokens, labels=tokens).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if dist.get_rank() == 0:
            print(f"step {step}: loss {loss.item():.4f}")
    save(model.state_dict(), checkpoint_id="checkpoint")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
