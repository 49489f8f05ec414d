"""The commands that start, stop and resize clusters. Each is in the file of its name.

up_foreground  up --foreground
up_data        up --kv, --streams and --own-data
"""
