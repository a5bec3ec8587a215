#!/bin/bash
# Slurm: one run on one node, which continues after preemption. Submit it again if it reaches the time limit.
#
#   sbatch analysis/cluster/slurm.sh
#
# For GPUs, add `--gpus=N` to the options, and `--set engine.device=cuda` to the command.
# Change: the scenario and the folder, which every node must see.
#SBATCH --job-name=simdist --nodes=1 --cpus-per-task=8 --time=4:00:00
#SBATCH --requeue --open-mode=append
# Two minutes before the time limit, the run finishes its step and saves.
#SBATCH --signal=B:TERM@120

exec simdist run scenarios/quickstart.py --engine ray --out runs/quickstart --resume
