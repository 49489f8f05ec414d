"""Write backups and archives. `Cluster` calls these modules; `admin.restoring` reads what they have written.

redeploy             carry the record of the deployed modules through a backup
postgres_checkpoint  turn a snapshot of PostgreSQL into a checkpoint, for a backup
backup               write a running cluster's acknowledged data to one file
archive_check        check the archive before a purge makes it the only copy
archiving            switch an archive on, give the archiver its credentials, and refuse a lossy creation or purge
archive_base         ask the archiver for a new base backup, or report damage to it
"""
