"""The leader-only work for the key-value store. Pure. Start with `duties`, which connects it to the replica.

    duties      quota, lease expiry, the ttl clock and watches, each as a `LeaderDuty`
    quota       when to write the quota into the log
    leases      counts the time of leases and ttls
    ttl_clock   records the elapsed time in the log for the next leader
    watches     parked watch requests; `feeds` holds their unread changes, and `trail` keeps older changes for them

**A lease never ends before its client expects it**, regardless of clock errors, pauses and changes of leader. Only the
leader counts a lease down, in memory, so holding a lease costs no writes. A key's ttl is a deadline on a replicated
clock that advances only while a leader serves. So the next leader counts only the remaining time.

**A watcher sees every change once, in order.** The recent changes are replicated state. A watch is a long poll for the
changes after a revision, so any leader can continue where another stopped. Each replica also keeps up to 24 MiB of
older changes for a minute, in its `trail`.
"""
