"""The Python side of orders.mjs: a job and a service."""

from collections.abc import Iterator

import zcluster


@zcluster.job(retries=3)
def send(to: str) -> str:
    return f"Welcome, {to}"


@zcluster.service
class Embedder:
    @zcluster.batched(size=32, wait=0.002)
    def embed(self, texts: list[str]) -> list[list[int]]:
        return [[text.count(vowel) for vowel in "aeiou"] for text in texts]

    def words(self, text: str) -> Iterator[str]:
        yield from text.split()
