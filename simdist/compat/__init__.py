"""Aliases, adapters and migrations for programs and files of earlier releases.

Any package may call into this one. To prevent import cycles, its modules import the layer that calls them only inside
functions or under ``TYPE_CHECKING``. This file imports nothing, because ``import simdist`` loads it.
"""
