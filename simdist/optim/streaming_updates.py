"""Imported only by the pickles of earlier releases, which begin with a class of this module."""

from simdist._src.runs.storage.migration.pickled_modules import register_former_modules

register_former_modules(__name__)
