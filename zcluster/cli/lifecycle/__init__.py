"""The commands that start, stop and resize clusters. Each is in the file of its name.

up_foreground  up --foreground
up_retries     up --foreground, which retries the nodes that failed to start
up_data        up --kv, --streams and --own-data
"""
