"""The leader-only work for the streams, whose state is in `zcluster.machines.streams`.

fetches   answers readers
upkeep    writes the limits, and the current time for `max_age`, into the log
feature   registers the service and its leader-only work
"""
