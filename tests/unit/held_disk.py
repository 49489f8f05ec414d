"""A stand-in for `DiskThread` without a thread, so that a test decides when the disk works."""

from collections import deque

from zcluster.errors import StorageError


class HeldDisk:
    """Its jobs run in `deliver`, unless it `is_stalled`."""

    def __init__(self, name="", notify=lambda: None):
        self.is_stalled = False
        self.jobs = deque()
        self.notify = notify

    def submit(self, job, done):
        self.jobs.append((job, done))
        self.notify()

    def start(self, job):
        self.submit(job, lambda outcome: None)

    def after_jobs(self, action):
        self.submit(lambda: None, lambda outcome: action())

    def deliver(self):
        while self.jobs and not self.is_stalled:
            self.step()

    def step(self):
        job, done = self.jobs.popleft()
        try:
            outcome = job()
        except StorageError as error:
            outcome = error
        done(outcome)

    def close(self):
        while self.jobs:
            self.jobs.popleft()[0]()
