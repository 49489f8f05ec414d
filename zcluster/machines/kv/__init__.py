"""The key-value store, the first service. Start with `store`.

    store          the `Service`: handlers by code, the fast paths of put and get, capture and restore
    operations     its rows in the table of operations, shared with clients
    values         put, get, delete, cas, append, increment
    expiry         operations on leases and ttls; `leases` holds their records
    listings       list, scan, count, delete by prefix; `scans` pins a revision across pages
    transactions   compare, then apply all steps or none
    state          the data that the handlers share, and the one step that changes a key
    keymap         the map and its snapshot overlay; `key_index` keeps its keys in order
    history        recent changes, for watchers
    quota          the size of the store and its limit
    limits         the other limits that decide results
    sections       the store's part of a checkpoint

Every limit that decides a result is replicated state, so all replicas refuse the same writes. A large `delete_prefix`
is one entry that is applied over several loop iterations, and queries and checkpoints wait for it.
"""
