"""``simdist launch --shapes-only``: tensors without data, and a few ranks that stand for all.

All ranks run on this machine, and only their main threads skip operators. A skipped custom operator needs
``register_fake``. Distributed checkpoints are skipped with their messages. An integer placeholder reads as 0.
"""
