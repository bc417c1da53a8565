"""Records the step times and events of a run and analyzes them, for eviction and for `diagnostics`."""
