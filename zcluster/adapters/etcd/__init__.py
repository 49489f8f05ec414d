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

What a program can notice, besides the differences in docs/several-hosts.md:

* `increment` and `append` compare and set, and retry after a conflict. Busy means that the timeout ran out and nothing
  changed.
* A lease keeps counting while the machine is suspended. `kv.ttl` rounds down to whole seconds.
* A restart or an election starts every ttl again. Where an expiry matters, also store the deadline in the value. etcd's
  `--experimental-enable-lease-checkpoint` helps ttls above five minutes, but can fail after several elections
  (https://github.com/etcd-io/etcd/issues/17132).
* Each key with a ttl has a lease, which the write that replaces or deletes the key revokes. For that, most writes
  receive the old value. The lease stays until its end if the writer fails or may not read the key, or after a second of
  revoking, as in a large deletion.
* A watch moves to another node when its node dies, or after about 13 s when it hangs. Its history ends where etcd was
  compacted.
* All changes of a transaction share a revision, so save a revision for resuming only after its last change.
* At etcd's quota, a write raises Unknown. The quota, `--quota-backend-bytes`, must hold the data and the changes of
  about twice the time of `--auto-compaction-retention`.
* Before etcd 3.4.36 and 3.5.18, a watch can miss a deletion during a compaction. Before 3.4.31 and 3.5.13, a
  partitioned leader can also end leases that are being kept alive.
* The files of `ca`, `cert` and `key` are read again once a node has failed a call. While a file is missing, or the key
  does not fit the certificate, the client keeps the last ones.

After a restore of etcd, watches raise Compacted, and leases are lost. Job runners, locks and groups read their keys
again and go on, and the jobs and records since the snapshot are handled again. etcd hands out the lost revisions again,
and with them fencing tokens and ETags. Once it has caught up, a watch notices the restore only by a sample of its keys.
Where `etcdutl snapshot restore` has `--bump-revision` and `--mark-compacted`, use them.
"""
