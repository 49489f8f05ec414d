-- The end of the upgrade to version 2. Each role gets the rights on the new tables that it has on `keys`, and may call
-- all functions if it may call state().
do $$
declare
    g record;
begin
    for g in
        select 'inbox, outbox' as objects, a.* from pg_class, aclexplode(relacl) a where oid = 'keys'::regclass
        union all
        select format('all functions in schema %I', current_schema()), a.*
        from pg_proc, aclexplode(coalesce(proacl, acldefault('f', proowner))) a where oid = 'state'::regproc
    loop
        execute format(
            'grant %s on %s to %s',
            g.privilege_type, g.objects, case when g.grantee = 0 then 'public' else g.grantee::regrole::text end
        );
    end loop;
end $$;
