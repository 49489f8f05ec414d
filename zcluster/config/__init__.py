"""Validated settings, the description of a cluster on disk, and where everything lies.

    $ZCLUSTER_HOME/<name>/            mode 0700; default home: $XDG_STATE_HOME/zcluster or ~/.local/state/zcluster
        cluster.json                  `ClusterSpec`: written at creation, replaced atomically when it changes
        deployments.json              the deployed job modules, if any (see zcluster.system.deployments)
        archive-servers.json          the server of an archive in S3 (see zcluster.archive.place)
        lock                          held (flock) by the supervisor
        keys/                         CURVE keys (tcp only), and the addresses of shared data (`up --kv`)
        run/<process>.json            one run file a living process
        logs/<process>.log
        data/<node>/                  the replica's store (see zcluster.storage)
    /tmp/zcluster-<uid>/<digest>/     sockets: short (an ipc path holds 107 bytes), mode 0700, one a cluster

A cluster with a `group` has other modes (see base.permissions), and keeps its sockets in run/sockets if they fit.

A cluster is its directory, by device and inode: whatever path leads there, it is the same one, also once it has been
renamed; a copy is another one. What `cluster.json` says of sockets and ports counts for the directory that it names as
its `place`, so a copy never reaches the original.

Process names: replicas are nodes (`n1`), workers `n1.w1`, the task router `router`, job runners `jobs.1`, the
HTTP gateway `gateway`, the archiver `archiver`, the supervisor `supervisor`.

    settings    what a user may choose, and its validation
    names       a cluster's name, its directory, and the directories of its sockets
    spec        `ClusterSpec`, the description of one cluster
    files       saving and loading `cluster.json`, and other durable writes

Import their names from this package. Pickles name the classes by it too, so that every release can load them.
"""

from zcluster.config.files import *  # noqa: F403
from zcluster.config.names import *  # noqa: F403
from zcluster.config.settings import *  # noqa: F403
from zcluster.config.spec import *  # noqa: F403
