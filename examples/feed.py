"""A feed in which followers get every post of the people they follow, once and in order.

Posts go to a stream, and a consumer group copies them to each follower's timeline. That holds although the cluster's
leader is killed, and although one of the group's members fails in the middle of a batch.
"""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import zcluster
from zcluster.streams import Group

FOLLOWS = {"ada": ["ben", "cleo"], "ben": ["ada"], "cleo": ["ada", "ben"], "dora": ["ada", "ben", "cleo"]}
AUTHORS = ["ada", "ben", "cleo"]
POSTS = [f"thought {number}".encode() for number in range(200)]


def write(author: str) -> None:
    for text in POSTS:
        posts.append(text, key=author)  # the key keeps each author's posts in order


def deliver(member: Group, *, crashes: bool = False) -> None:
    """Copy posts to the timelines of their authors' followers."""
    with member:
        for batch in member:
            with batch.transaction() as step:  # the appends and the commit happen together, or not at all
                for follower, followed in FOLLOWS.items():
                    wanted = [(post.key, post.value) for post in batch if post.key in followed]
                    client.stream(f"timeline/{follower}").append_all(wanted, transaction=step)
                if crashes:
                    raise ConnectionError


with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
    posts = client.stream("posts")
    members = [posts.group("delivery", partitions=4) for _ in range(2)]
    with ThreadPoolExecutor(len(AUTHORS) + len(members)) as threads:
        writers = [threads.submit(write, author) for author in AUTHORS]
        with suppress(ConnectionError):
            deliver(members[0], crashes=True)
        print("a member failed in the middle of a batch")

        deliveries = [threads.submit(deliver, member) for member in members]
        try:
            print(f"{cluster.kill('leader')[0]} killed while people post")
            for writer in writers:
                writer.result()
            while members[0].lag() > 0 and not any(delivery.done() for delivery in deliveries):
                time.sleep(0.05)
        finally:
            for member in members:
                member.stop()
    for delivery in deliveries:
        delivery.result()
    timelines = {follower: list(client.stream(f"timeline/{follower}").read()) for follower in FOLLOWS}

for follower, timeline in timelines.items():
    print(f"{follower:>4} follows {' and '.join(FOLLOWS[follower])}: {len(timeline)} posts")
    for author in AUTHORS:
        expected = POSTS if author in FOLLOWS[follower] else []
        assert [post.value for post in timeline if post.key == author] == expected
print("All followers got every post once and in order.")
