"""The `tfdist-ext` command, and the subcommands that need no folder of their own."""
