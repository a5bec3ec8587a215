"""The stacked engine, which runs many workers at once by stacking their tensors along leading dimensions."""
