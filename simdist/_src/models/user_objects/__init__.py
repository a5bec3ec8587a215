"""Protection of the objects that a user passes to a run, such as a module that is built once.

Modules, tensors, examples, custom methods and the global generators are restored. Global lists and dicts, class
attributes, one-shot iterators, and what a dataset writes to its own data are not. A global flag therefore stays set
while the change that it guards is undone.
"""
