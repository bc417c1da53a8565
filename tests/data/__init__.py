"""Data that processes fetch."""
