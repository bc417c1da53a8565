"""The implementation, in layers; see docs/design/architecture.md. Nothing here is public."""
