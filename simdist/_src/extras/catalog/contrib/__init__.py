"""Methods from single papers, written as a user would write them.

Each is one short file that imports only the names in docs/api.md. To add one, list it in
:mod:`simdist._src.base.settings.contributed`, and give it a case and a known answer in
``tests/extras/catalog/contrib``.
"""
