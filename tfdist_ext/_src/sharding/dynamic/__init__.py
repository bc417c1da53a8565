"""Embedding tables that assign rows to raw IDs while they train."""
