"""Linearizable reads from a client's own copies: `kv.get(key, consistency="cached")`.

    table        the layout of the *change table*, which all replicas write and all clients read
    cells        the part of the table that holds the new values of recent changes
    publishing   a replica records its applied changes in the table
    copies       a client keeps results for as long as the table shows no newer change
    table_file   the file that holds the table: its name, and the checks of both sides
    writer       a replica creates, follows and retires that file
    reader       a client opens and follows that file

**Why a copy is linearizable.** Each key hashes to a row of the change table. In each row, every replica has a slot with
the revision of the last change that it has applied to a key of that row. A write becomes visible when the first replica
exposes it in a reply, a read or a watch. That replica has applied the write, and has raised its slot in the key's row
before it sends anything. A client first reads the row, and then makes an ordinary linearizable read. Every revision in
the row was committed before that read, so the result reflects the highest of these revisions. As long as no slot of the
row is higher than that revision, no replica has exposed a newer value, regardless of which replicas lead, are paused or
are dead. If two keys share a row, a write to one key costs the readers of the other a round trip, but never gives them
a wrong answer.

**Why a value from a cell is linearizable.** Writing a cell exposes the change in it. So a replica writes a cell only
after it has applied the whole log entry, and has raised the rows for all changes of that entry. A client uses a cell
only if the cell's revision is the highest in the key's row, both before and after the client reads the cell. The cell's
change must also have been made after the table was created (`Copies.keep_revision`).

**Why every replica writes the table.** A replica creates the file only while cluster version 7 is in force, and older
code stops at the entry that begins this version.

**Why a new file may start empty.** After a replica has applied a change, and before it publishes the change, it checks
which file currently has the table's name. So a change is either recorded in the new file, or was committed before any
client could open that file. Each starting replica replaces the file, which invalidates all cached copies. This is
needed because the slots of the replica's previous process are never written again. It also keeps data that was restored
from an older state from being compared with newer revisions.

**Why no client stays with an old file.** A replica that stops using a file *retires* it, which invalidates every cached
copy at once. Retiring is impossible only if another program has deleted the file. For this case, a client checks every
`CONFIRM_EVERY_NS` that its file still has the table's name, and a replica waits that long before it uses another file.
Nothing else depends on a clock.

**Memory order.** Slots are aligned words. A system call lies between a replica's write to a slot and its message, and
another between a client's receipt of that message and its read of the row. Both calls act as memory barriers, also on
Arm. No system call lies between the writes to the rows and the write to a cell, so `Column.fence` orders those writes.
"""
