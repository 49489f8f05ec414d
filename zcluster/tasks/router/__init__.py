"""The router process: it queues tasks and assigns them to workers."""
