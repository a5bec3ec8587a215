"""Protection of the objects that a user passes to a run, such as a module that is built once."""
