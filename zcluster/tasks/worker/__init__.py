"""The worker process and its runners, in which user code runs."""
