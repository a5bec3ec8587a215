"""Methods of other papers. The core's registries name them by strings, and import them on first use."""
