"""The key-value store as a replicated service: keys, leases, the history of changes, scans and the quota."""
