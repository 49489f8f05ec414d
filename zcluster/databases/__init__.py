"""Support for the SQL databases that a program uses through Django or SQLAlchemy. See docs/frameworks.md.

    connections        closing Django's broken and expired connections around each job, batch and call
    watching           which uncommitted writes a block of code makes
    django_writes      how those are seen in Django
    sqlalchemy_writes  and in SQLAlchemy
    writes             the records that the last three share
    statements         running a statement on the program's connection, for a job in its transaction
    redirection        leading the runners of a test to Django's test databases, and keeping them from the others

Neither library is imported unless the program has imported it. `jobs.workflow.uncommitted` applies this to steps.
"""
