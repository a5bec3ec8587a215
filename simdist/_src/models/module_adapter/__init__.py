"""Adapter for user-defined ``nn.Module`` objects: validation, FSDP unit layout, execution and cost measurement."""
