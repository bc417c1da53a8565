"""Makes a script that several workers run change its files once; see docs/design/files-once.md."""
