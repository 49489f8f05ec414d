"""The etcd adapter: backends that let `KV` and `AsyncKV` store their keys in an etcd cluster. In reading order:

connection          the choice of a node, retries and the login, as steps for threads and event loops alike
threads, loops      the blocking and the async backend, which carry out those steps with gRPC
store               the settings and translations that both backends share
calls               the store's operations, translated into etcd's requests
attempts            which failed requests may be retried (pure)
updates             combined increments and appends
key_leases          the leases behind the ttls of keys
history             noticing that etcd was restored from a snapshot
leases, watches     lease renewal; the feeds of watches, which resume with the help of `progress` (pure)
address, messages   the etcd:// address; the gRPC messages
usage               how full a node is

What a program can notice, besides the differences in docs/several-hosts.md:

* `increment` and `append` use compare-and-set, and retry after a conflict. Busy means that the timeout ran out and
  nothing changed.
* A lease keeps counting down while the machine is suspended. `kv.ttl` rounds down to whole seconds.
* A restart of etcd or an election resets every ttl to its full length. Where an expiry matters, also store the deadline
  in the value. etcd's `--experimental-enable-lease-checkpoint` helps ttls above five minutes, but can fail after
  several elections (https://github.com/etcd-io/etcd/issues/17132).
* Each key with a ttl has its own lease. The client that replaces or deletes the key also revokes that lease, so most
  writes ask etcd for the old value. The lease remains until it expires if the client fails or may not read the key. It
  also remains if the client has already spent a second on revoking leases, as in a large deletion.
* A watch moves to another node when its node dies, or after about 13 s when its node hangs. A watch can go back only to
  etcd's last compaction.
* All changes of a transaction share a revision, so save a revision for resuming only after you have handled the last
  change of that revision.
* At etcd's quota, a write raises Unknown. The quota, `--quota-backend-bytes`, must be large enough for the data, plus
  the changes made during about twice the period of `--auto-compaction-retention`.
* Before etcd 3.4.36 and 3.5.18, a watch can miss a deletion during a compaction. Before 3.4.31 and 3.5.13, a
  partitioned leader can also end leases that are being kept alive.
* The files of `ca`, `cert` and `key` are read again once a node has failed a call. While a file is missing, or the key
  does not fit the certificate, the client keeps using the files that it loaded last.

After a restore of etcd, watches raise Compacted, and leases are lost. Job runners, locks and groups read their keys
again and continue, and the jobs and records since the snapshot are handled again. etcd hands out the lost revisions
again, and with them fencing tokens and ETags. Once etcd's revision has caught up, a watch can notice the restore only
by comparing a sample of the watched keys. Where `etcdutl snapshot restore` has `--bump-revision` and
`--mark-compacted`, use them.
"""
