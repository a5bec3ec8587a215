"""Simulation of how long compute and communication take, from operation sizes and FLOP counts, without tensors."""
