"""Diagnoses a run: its time, stragglers and cost, and its equivalence to one device."""
