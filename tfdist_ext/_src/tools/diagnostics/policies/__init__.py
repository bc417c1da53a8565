"""Compares update policies by training one model under each of them."""
