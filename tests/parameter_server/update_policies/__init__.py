"""Tests of the parameter-server policies and accounts."""
