"""Asynchronous, compressed and verified pipelines."""
