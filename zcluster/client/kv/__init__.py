"""The calls of the key-value store."""
