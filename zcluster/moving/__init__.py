"""Move a cluster's data to PostgreSQL, or to etcd and NATS: `restore` copies a backup there, and `check` rehearses it.

    restoring     the entry points
    contents      a backup's streams; its keys in the form that they need in etcd
    differences   the messages that describe what the move changes
    to_postgres   the move to PostgreSQL, in one transaction
    to_etcd       the move to etcd and NATS, whose steps are in the next three modules
    mark          the key in etcd that says which backup is being restored, and the restore's progress
    keys          check etcd's limits, write the keys, and compare them
    streams       check the limits of NATS, write the records, and compare them

A restore only adds: it replaces no key and removes no record. So it cannot roll back data that programs have changed.
The way back from PostgreSQL, `backup`, is in `admin.backups.backup`, where `Cluster.backup` can reach it.

A feature that stores a revision or a lease's id needs a row in the table in `contents`.
"""

from zcluster.admin.backups.backup import backup_address as backup
from zcluster.moving.restoring import Checked, Restored, check, restore
from zcluster.storage.backup_file import Manifest

__all__ = ["Checked", "Manifest", "Restored", "backup", "check", "restore"]
