"""Launchers that programs call."""
