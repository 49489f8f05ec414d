"""The leader's duties for the key-value store. Pure. Start with `duties`, which connects the others to the replica.

duties      quota, lease expiry, the ttl clock and watches, each as a `LeaderDuty`
quota       when to write the quota into the log
leases      counts the time of leases and ttls
ttl_clock   records that time in the log for the next leader
watches     parked watch requests; `feeds` holds their unread changes, and `trail` extends the history for them
"""
