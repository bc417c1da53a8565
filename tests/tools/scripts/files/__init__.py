"""A script that several workers run changes its files once."""
