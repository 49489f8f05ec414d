-- Since version 2: what applications write in their own transactions.
create table outbox (key bytea primary key, value bytea not null);
