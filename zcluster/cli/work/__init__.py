"""The commands for tasks, jobs, streams and services. Each is in the file of its name, and `tokens` is in `gateway`.

jobs_controls  the sub-commands of `jobs` for queues and schedules (`jobs run` is in `deploy`)
trend          jobs trend and streams trend
"""
