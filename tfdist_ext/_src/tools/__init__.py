"""The command line, and everything else that builds on both kinds of strategy."""
