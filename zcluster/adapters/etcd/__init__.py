"""The etcd adapter: backends that let `KV` and `AsyncKV` store their keys in an etcd cluster. In reading order:

threads, loops      the blocking and the async backend, and their gRPC connections
store               what both backends share
calls               the store's operations, translated into etcd's requests
attempts            which failed requests may be retried (pure)
updates             combined increments and appends
leases, watches     lease renewal; the feeds of watches, which `progress` (pure) lets resume
address, messages   the etcd:// address; the gRPC messages
"""
