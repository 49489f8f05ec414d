"""The commands for keys and their backups. Each is in the file of its name, and `del` is in `delete`.

archive_changes  archive --changes
restore_keys     restore --keys
restore_notes    the warnings that `restore` and `restore_keys` share
restore_shared   restore and restore --check with the address of PostgreSQL or etcd
"""
