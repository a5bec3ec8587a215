"""Hugging Face models by name: train a small GPT-2 from scratch, or fine-tune a pretrained model.

    python scenarios/fine_tuning.py             # a small byte-level GPT-2; downloads nothing
    python scenarios/fine_tuning.py --set workload.model=llama --set 'workload.config={hidden_size: 64,
      num_hidden_layers: 2, num_attention_heads: 4, num_key_value_heads: 2, intermediate_size: 128}'

    # Fine-tune distilgpt2 (82M parameters, a 350 MB download) on Python sources with its own tokenizer.
    python scenarios/fine_tuning.py --set workload.model=distilbert/distilgpt2 --set workload.pretrained=true \\
      --set workload.config={} --set optimizer.lr=5e-5 --set workload.batch=1 --set steps=20

The trained model is saved in RUN/model, which `from_pretrained` loads (docs/models.md).
Requires `pip install 'simdist-testbed[transformers]'`.
"""

import simdist
from simdist import ComputeSettings, MeshSettings, Scenario
from simdist.network import Star
from simdist.optimizers import AdamW
from simdist.workloads import Transformers


def scenario() -> Scenario:
    return Scenario(
        name="fine-tuning",
        steps=60,
        workload=Transformers(
            model="gpt2",
            # GPT2Config fields; the others keep their defaults.
            config={"n_layer": 2, "n_embd": 64, "n_head": 4},
            context=64,
            batch=4,
        ),
        mesh=MeshSettings(replicas=2),
        optimizer=AdamW(lr=3e-3),
        network=Star(bandwidth="100Mbit/s", latency="1ms"),
        compute=ComputeSettings(device="cpu-core"),
    )


if __name__ == "__main__":
    simdist.main()
