"""The equivalence matrix: training programs under every strategy, compared with one device."""
