"""Models and data of the kinds that people fine-tune with, as a user would write them."""

import torch
import torch.nn.functional as F
from torch import nn


def tagger():
    return nn.Sequential(nn.Embedding(8, 4), nn.Linear(4, 4), nn.Linear(4, 8))


def token_loss(scores, labels):
    return F.cross_entropy(scores.flatten(0, 1), labels.flatten())


def masked_loss(scores, labels):
    return F.cross_entropy(scores.mT, labels, reduction="none").sum() / (labels >= 0).sum()


def selected_loss(scores, labels):
    return F.cross_entropy(scores.mT, labels, reduction="none")[labels >= 0].mean()


def constant_loss(scores, labels):
    return token_loss(scores * 0, labels)


def sequences():
    """Examples of three lengths, half of which have no labels."""
    rows = [(torch.arange(2 + i % 3) + i) % 8 for i in range(60)]
    return [(row, row if i % 2 else torch.full_like(row, -100)) for i, row in enumerate(rows)]


def one_labeled():
    return sequences()[:30:2] + sequences()[1:2]


def none_labeled():
    return sequences()[::2]


def pad(examples):
    tokens, labels = zip(*examples, strict=True)
    return nn.utils.rnn.pad_sequence(tokens, True), nn.utils.rnn.pad_sequence(labels, True, -100)


def count_labels(outputs, targets):
    return {"labels": (targets >= 0).sum(), "rows": len(outputs)}


def classifier():
    return nn.Sequential(nn.Flatten(), nn.Linear(12, 6), nn.Linear(6, 3))


def points():
    x = torch.randn(24, 12, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(x, x[:, :3].argmax(1))


def error(outputs, targets):
    return (outputs.argmax(1) != targets).double().mean()


def contrastive_loss(embeddings, labels):
    return (embeddings @ embeddings.T - (labels[:, None] == labels).float()).square().mean()


def llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    return LlamaForCausalLM(LlamaConfig(vocab_size=256, **sizes))


def llama_with_ia3():
    import peft

    return peft.get_peft_model(llama(), peft.IA3Config(task_type="CAUSAL_LM"))


def tokenized():
    return [{"input_ids": row.tolist(), "labels": row.tolist()} for row, _ in sequences()]
