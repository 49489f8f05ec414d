"""Continuous backup: keep backups and the log behind them in a directory or in S3, and restore any moment from there.

    format                  the names and bytes of an archive's objects
    target, directory, s3   where the objects are kept
    history, reading        what an archive holds, and its checked objects
    replay, verification    the state at one moment, and the check of all moments

Only committed entries are archived. Consensus and the write path know nothing of an archive. `admin.restore` makes a
cluster of a replayed state.
"""
