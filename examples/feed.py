"""A feed in which followers read every post of the people they follow, once and in order.

That holds although the cluster's leader is killed, and although Dora's phone is off for most of the day.
"""

from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import zcluster

FOLLOWS = {"ada": ["ben", "cleo"], "ben": ["ada"], "cleo": ["ada", "ben"], "dora": ["ada", "ben", "cleo"]}
AUTHORS = ["ada", "ben", "cleo"]
POSTS_A_DAY = 200


class Post(NamedTuple):
    revision: int  # the store's revision rises with every change, so it orders the posts
    author: str
    text: str


def write(author: str) -> list[Post]:
    """Post all day long, then say good night. Return the posts."""
    posts = []
    for number in range(1, POSTS_A_DAY + 1):
        text = f"thought {number}" if number < POSTS_A_DAY else "good night"
        revision = client.kv.put(f"post/{author}/{number}", text.encode())
        posts.append(Post(revision, author, text))
    return posts


def read(follower: str, since: int = 0, most: int | None = None) -> list[Post]:
    """Read the posts after revision `since`, until all authors have said good night or `most` posts are read."""
    timeline: list[Post] = []
    awake = set(FOLLOWS[follower])
    # A follower who missed 100,000 changes would get `Compacted` here, and would start from `kv.list("post/")`.
    for key, value, revision in client.kv.watch("post/", since=since):
        author = key.split("/")[1]
        if value is None or author not in FOLLOWS[follower]:
            continue
        timeline.append(Post(revision, author, value.decode()))
        if value == b"good night":
            awake.remove(author)
        if not awake or len(timeline) == most:
            break
    return timeline


with zcluster.LocalCluster(nodes=3, workers=0) as cluster, cluster.connect() as client:
    with ThreadPoolExecutor(len(FOLLOWS) + len(AUTHORS)) as people:
        readers = {name: people.submit(read, name) for name in ("ada", "ben", "cleo")}
        writers = [people.submit(write, name) for name in AUTHORS]

        before = read("dora", most=50)  # then her phone is off
        print(f"{cluster.kill('leader')[0]} killed while people post")
        posts = sorted(post for writer in writers for post in writer.result())
        after = read("dora", since=before[-1].revision)  # she resumes where she left off

    timelines = {name: reader.result() for name, reader in readers.items()}
    timelines["dora"] = before + after

for name, timeline in timelines.items():
    print(f"{name:>4} follows {' and '.join(FOLLOWS[name])}: {len(timeline)} posts")
    assert timeline == [post for post in posts if post.author in FOLLOWS[name]]
print(f"All followers read every post once and in order. Dora caught up on {len(after)} of {len(posts)}.")
