"""Recorded bandwidth traces: configuration, file formats and replay."""
