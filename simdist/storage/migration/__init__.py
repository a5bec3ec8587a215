"""Conversion of what earlier releases stored to what this release stores. No other package knows those releases.

Only the readers of runs, checkpoints and measurements call it. It works in memory, and never rewrites a folder to read
it. :data:`simdist.storage.migration.settings.STEPS` lists the changes of the settings by format version.
"""
