"""The leader-only work for the key-value store. Pure. Start with `duties`, which connects it to the replica.

    duties      quota, lease expiry, the ttl clock and watches, each as a `LeaderDuty`
    quota       when to write the quota into the log
    leases      counts the time of leases and ttls
    ttl_clock   records the elapsed time in the log for the next leader
    watches     parked watch requests; `feeds` holds their unread changes, and `trail` keeps older changes for them

**A lease never expires before its client expects it**, regardless of steps of the wall clock, pauses and changes of
leader. Only the leader counts a lease down, in memory, so holding a lease costs no writes. A key's ttl is a deadline on
a replicated clock that advances only while a leader serves. So the next leader counts only the remaining time.

**A watcher sees every change once, in order**, or gets `Compacted` if changes that it needs are gone. The recent
changes are replicated state. A watch is a long poll for the changes after a revision, so any leader can continue where
another stopped. Each replica also keeps up to 24 MiB of older changes in its `trail`, until a minute has passed in
which the history has evicted nothing.
"""
