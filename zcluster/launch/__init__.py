"""Former names of entry points, which processes of an older release may still start after an upgrade.

    python -m zcluster.launch.sweep         run by a private cluster's child, once owner and supervisor are gone
    python -m zcluster.launch.supervisor    run by a program whose private cluster has lost its supervisor

Today's code lives in `zcluster.supervisor` and `zcluster.system`.
"""
