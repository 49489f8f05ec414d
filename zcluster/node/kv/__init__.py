"""The leader's duties for the key-value store. Pure. Start with `duties`, which connects the others to the replica.

    duties      quota, lease expiry, the ttl clock and watches, each as a `LeaderDuty`
    quota       when to write the quota into the log
    leases      counts the time of leases and ttls
    ttl_clock   records that time in the log for the next leader
    watches     parked watch requests; `feeds` holds their unread changes, and `trail` extends the history for them

**A lease never ends before its client expects it**, whatever clocks, pauses and leaders do. Only the leader counts
down, in memory, so holding a lease costs no writes. A key's ttl is a deadline on a replicated clock of service time, so
the next leader counts only the remainder.

**A watcher sees every change once, in order.** The recent changes are replicated state. A watch is a long poll for the
changes after a revision, so any leader can continue where another stopped. Each replica also keeps up to 24 MiB of
older changes for a minute, in its `trail`.
"""
