"""The side of the task system that runs in a user program: pools, futures and the connection to the router."""
