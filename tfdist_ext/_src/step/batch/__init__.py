"""Operations on the global batch, and declarations for custom steps."""
