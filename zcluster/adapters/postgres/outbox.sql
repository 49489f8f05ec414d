-- Version 2 of the schema: the jobs that applications enqueue in their own transactions. See outbox.py.

-- An application only inserts. It takes no turn, reads no row and sends no NOTIFY, so it delays no other writer.
create table outbox (
    added timestamptz default statement_timestamp(),
    backend int4 default pg_backend_pid(),
    number int8,  -- its place in the statement
    value bytea not null,
    primary key (added, backend, number)
) with (vacuum_truncate = off);

-- The key that a row becomes; see `jobs.model.records`. A late commit sorts after all that was collected before it.
create function outbox_key(revision int8) returns bytea language sql stable
as $$ select convert_to('zcluster/job-outbox/' || lpad(to_hex(revision), 16, '0'), 'UTF8') $$;

create function is_outbox_empty() returns bool language plpgsql stable as $$
begin
    return (select min(added) from outbox) is null;
end $$;

-- Turn a slice of the rows into keys. The outcome: their number, and whether more may be left.
create function collect_outbox(session int8, write_serial int8, is_repeat bool) returns reply language plpgsql as $$
declare
    h head := take_turn();
    outcome int8[] := earlier_outcome(session, write_serial);
    r record;
    moved int8 := 0;
    key bytea;
    room int8 := 1 << 20;
begin
    if outcome is not null then
        return (h.era, h.commits, h.revision, outcome);
    end if;
    for r in select ctid, value from outbox order by added, backend, number loop
        moved := moved + 1;
        key := outbox_key(h.revision + moved);
        delete from outbox where ctid = r.ctid;
        insert into keys values (key, '', '', r.value, h.revision + moved, h.revision + moved, h.commits + 1);
        insert into changes values (h.revision + moved, key, r.value);
        room := room - 1024 - length(r.value);
        exit when room <= 0;
    end loop;
    outcome := array[moved, (room <= 0)::int4];
    perform remember(session, write_serial, outcome);
    return end_turn(moved, outcome);
end $$;
