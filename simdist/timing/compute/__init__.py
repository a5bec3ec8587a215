"""Time models of computation: device specifications, profiles and stragglers."""
