"""Support for running any ``torch.optim.Optimizer`` class as a simdist optimizer.

Muon and GaLore need ``auxiliary``. The Muon of ``pytorch_optimizer`` also needs ``group: {use_muon: true}``, and GaLore
a ``group`` with ``rank``, ``update_proj_gap``, ``scale`` and ``projection_type``. Ill-conditioned updates, such as
SOAP's on rank-deficient gradients, amplify the rounding differences between engines.
"""
