"""Keep a running process on the release that it started with, whatever an installer does to the files.

Modules are imported on first use, which may be days after the start. So a long-lived process reads all sources once,
and imports from that snapshot. It hands the snapshot to the processes of zcluster that it starts, so a supervisor
restarts a crashed child with the same release too.

    importer    the format of a snapshot, and importing from one
    keeping     taking this process's snapshot
    starting    starting a process with it
    moved       the former names of modules, which stored pickles hold

Modules keep their installed paths and use the installed bytecode while their files are unchanged. A snapshot has no
name in the file system, so it needs no cleanup.

This package does not cover the libraries that zcluster uses, or the messages between releases (see `tasks.protocol`).
"""
