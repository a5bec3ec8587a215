"""Aliases, adapters and migrations for programs and files of earlier releases.

It is called only where old input enters: imports, settings, stored runs and subclasses of public base classes. This
file imports nothing, because ``import simdist`` loads it.
"""
