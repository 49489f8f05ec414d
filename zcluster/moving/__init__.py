"""Move a cluster's data to etcd and NATS: `restore` copies a backup there.

    contents      a backup's keys and records, in the form that they need after the move
    mark          the key in etcd that says which backup is being restored, and how far that has come
    keys          check etcd's limits, write the keys, and compare them
    streams       the same for NATS and the records
    differences   the sentences that name what the move changes
    restoring     the order of these steps

A restore only adds: it replaces no key and removes no record. It goes on after an interruption only if the target holds
exactly what it had copied. So it cannot roll back data that programs have changed.
"""

from zcluster.moving.restoring import Restored, restore

__all__ = ["Restored", "restore"]
