"""The `demo` command.

command  tells the story
task     the task that it submits
job      the job that it enqueues
"""
