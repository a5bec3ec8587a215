"""Replay of a script's equal passes under ``--shapes-only``, so that it reaches a rare synchronization quickly.

The script's loop, its hooks and all communication still run in every step. Only a module's ``forward`` that does not
communicate is replaced, together with its backward pass, by the computation that was recorded for it.
"""
