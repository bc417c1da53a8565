"""Tests of scripts that were written for one process."""
