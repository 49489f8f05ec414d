"""The etcd adapter: backends that let `KV` and `AsyncKV` store their keys in an etcd cluster. In reading order:

connection          the choice of a node, retries and the login, as steps for threads and event loops alike
threads, loops      the blocking and the async backend, which carry out those steps with gRPC
store               the settings and translations that both backends share
calls               the store's operations, translated into etcd's requests
attempts            which failed requests may be retried (pure)
updates             combined increments and appends
key_leases          the leases behind the ttls of keys
history             noticing a restore
leases, watches     lease renewal; the feeds of watches, which `progress` (pure) lets resume
address, messages   the etcd:// address; the gRPC messages
usage               how full a node is
"""
