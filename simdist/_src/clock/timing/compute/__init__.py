"""Time models of computation: device specifications, measured times and stragglers."""
