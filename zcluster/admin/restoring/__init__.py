"""Get data back from a backup, an archive or a surviving node. Each file imports only the files listed above it.

archive_writers  check that the writes of this machine's clusters arrive in their archive
removed_tokens   the tokens that a restore leaves out, because they were removed later
restore_keys     put some keys of an earlier state back into a running cluster
restore          create a cluster from a backup, atomically
recover          create a cluster from one node's data after a majority is lost
"""
