"""Validated settings, the description of a cluster on disk, and the layout of its files.

    $ZCLUSTER_HOME/<name>/            mode 0700; default home: $XDG_STATE_HOME/zcluster or ~/.local/state/zcluster
        cluster.json                  `ClusterSpec`: written at creation, replaced atomically when it changes
        deployments.json              the deployed job modules, if any (see zcluster.system.deployments)
        archive-servers.json          the server of an archive in S3 (see zcluster.admin.archive.place)
        lock                          held (flock) by the supervisor
        keys/                         CURVE keys (tcp only), and the addresses of shared data (`up --kv`)
        run/<process>.json            one run file for each running process
        logs/<process>.log
        data/<node>/                  the replica's store (see zcluster.storage)
    /tmp/zcluster-<uid>/<digest>/     a cluster's sockets, mode 0700; short, as an ipc path has at most 107 bytes

A cluster with a `group` has other file modes (see base.permissions), and keeps its sockets in run/sockets if their
paths are short enough.

A cluster is identified by the device and inode of its directory. So every path to that directory names the same
cluster, even after a rename, while a copy of the directory is a different cluster. The sockets and ports in
`cluster.json` apply only to the directory that the file names as its `place`, so a copy never connects to the original.

Process names: a replica has the name of its node, such as `n1`. The other processes are workers (`n1.w1`), the task
router (`router`), job runners (`jobs.1`), the HTTP gateway (`gateway`), `archiver` and `supervisor`.

    settings    what a user may choose, and its validation
    names       a cluster's name, its directory, and the directories of its sockets
    spec        `ClusterSpec`, the description of one cluster
    files       saving and loading `cluster.json`, and other durable writes

Import the contents of these modules from `zcluster.config` itself. Pickles also refer to the classes through this
package, as the stored ones and those of 0.12.0 do.
"""

from zcluster.config.files import *  # noqa: F403
from zcluster.config.names import *  # noqa: F403
from zcluster.config.settings import *  # noqa: F403
from zcluster.config.spec import *  # noqa: F403
