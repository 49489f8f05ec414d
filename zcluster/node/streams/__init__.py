"""The leader's duties for the streams, whose state is in `zcluster.machines.streams`.

fetches   answers readers
upkeep    logs the limits, and the time for `max_age`
feature   registers the service and these duties
"""
