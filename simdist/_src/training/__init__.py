"""Optimizers, gradient aggregation, sharding, and the schedules that decide when workers communicate."""
