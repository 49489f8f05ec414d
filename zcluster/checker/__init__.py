"""Record histories of store calls, and check that they are linearizable."""
