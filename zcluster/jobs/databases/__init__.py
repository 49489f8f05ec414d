"""Support for the SQL databases that a program uses through Django, SQLAlchemy or a driver. See docs/frameworks.md.

    connections        closing Django's broken and expired connections around each job, batch and call
    watching           finding the SQL writes that a block of code leaves uncommitted
    django_writes      recording such writes in Django, and failing work that returns with them
    sqlalchemy_writes  recording such writes in SQLAlchemy
    writes             the records of writes, which the three modules above share
    driver_writes      finding such writes on a connection of sqlite3 or psycopg
    statements         running a statement on the program's connection, to enqueue a job in the program's transaction
    redirection        pointing a test's runners at Django's test databases, and blocking their access to the others

Neither library is imported unless the program has imported it. `jobs.workflow.uncommitted` uses `watching` to store a
workflow's step only after the step's SQL writes have committed.
"""
