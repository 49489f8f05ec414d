"""Find the most common words in Python's standard library, with one task per module, and store the result."""

import re
from collections import Counter
from pathlib import Path

import zcluster


def count(path: Path) -> Counter[str]:
    return Counter(re.findall(r"[a-z]{4,}", path.read_text(errors="ignore").lower()))


modules = sorted(Path(re.__file__).parents[1].glob("*.py"))

with zcluster.LocalCluster(nodes=3, workers=1) as cluster, cluster.connect() as client:
    total: Counter[str] = Counter()
    for counted in client.map(count, modules):
        total += counted

    with client.kv.pipeline() as pipeline:
        for word, uses in total.most_common(10):
            pipeline.put(f"word/{word}", str(uses).encode())

    for key, value in client.kv.list("word/").items():
        print(f"{key.removeprefix('word/'):>10} {int(value):>7,}")
