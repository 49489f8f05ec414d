"""What a job is, and how it changes. Nothing here talks to the store.

records       the keys, and the stored format
transitions   the ways in which a job's record changes
backlog       the jobs of a queue in memory: which could start, and which are due for deletion
figures       the counts and durations of each function's jobs, for the metrics
definition    the decorator; `schedule` has cron lines, and `django_tasks` recognizes Django's tasks
request       a new job; `shell_arguments` has arguments from a command line
info          the reports that users see; `exceptions` describes an exception
interface     the protocol by which jobs annotate a client
presence      the proof that a process is alive
retention     when ended jobs may be deleted, and how
"""
