"""Linearizable reads from a client's own copies: `kv.get(key, consistency="cached")`.

    table        the layout of the *change table*, which all replicas write and all clients read
    cells        the part of the table that holds the new values of recent changes
    publishing   a replica enters the changes that it has applied
    copies       a client keeps results for as long as the table shows no newer change
    table_file   the file that holds the table: its name, and the checks of both sides
    writer       a replica creates, follows and retires that file
    reader       a client opens and follows that file

**Why a copy is linearizable.** A write takes effect for the world when the first replica shows it, in a reply, a read
or a watch. That replica has applied the write, and has raised its slot in the key's row before it sends anything.
A client looks at the row, and then makes an ordinary linearizable read. Every revision in the row was committed before
that read, so the result includes the highest one. As long as no slot of the row is higher than that revision, no
replica has shown a newer value, whichever replica leads and whichever is paused or dead. Two keys that share a row cost
each other a round trip, but never a wrong answer.

**Why a value from a cell is linearizable.** A cell shows its change, so a replica writes it only after it has raised
the rows for all changes of whole entries. A client uses a cell only if its revision is the highest in the key's row,
before and after the look at the cell, and is newer than the table (`Copies.keep_revision`).

**Why every replica writes the table.** A replica creates the file only while cluster version 7 is in force, and older
code stops at the entry that begins this version.

**Why a new file may start empty.** A replica looks which file has the name after it has applied a change, and before it
publishes the change. So a change is either in the new file, or was committed before any client could open that file.
Each starting replica replaces the file, which ends all copies: its predecessor's column is never written again, and
data that were put back from an older state cannot meet newer revisions.

**Why no client stays with an old file.** A replica that leaves a file *retires* it, which makes every copy invalid at
once. That is impossible only if another program has deleted the file. For this case a client confirms the file's name
every `CONFIRM_EVERY_NS`, and a replica waits that long before it uses another file. Nothing else depends on a clock.

**Memory order.** Slots are aligned words. A system call lies between a replica's store and its message, and another
between a client's receipt of that message and its look at the row. Both order memory, also on Arm. Between the rows and
a cell there is no such call, so `Column.fence` orders them.
"""
