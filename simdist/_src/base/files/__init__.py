"""Readers for user-supplied files, loading of user code, and remote storage."""
