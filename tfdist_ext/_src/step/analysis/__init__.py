"""Static analysis of how a traced step depends on the examples of its batch. See docs/design/any-loss.md."""
