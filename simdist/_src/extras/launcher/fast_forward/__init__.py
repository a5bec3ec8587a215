"""Replay of a script's equal passes under ``--shapes-only``, so that it reaches a rare synchronization quickly.

The script's loop, its hooks and all communication still run in every step. Only a module's ``forward`` that does not
communicate is replaced, together with its backward pass, by the computation that was recorded for it.

A call is replayed only while its input shapes, its modules' attributes and the globals that their ``forward`` names
stay the same. If it communicates, changes any of these, takes DTensors or has submodules with hooks, its submodules are
tried instead, so FSDP saves less and tensor parallelism nothing. One step in 97 runs in full, as do the last before
``--max-steps`` and the one after any new kind of step; a note reports a difference. If the script first uses
``retain_graph``, ``create_graph`` or ``autograd.grad`` after a replay, the launch starts again without replays.
"""
