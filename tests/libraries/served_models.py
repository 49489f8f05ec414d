"""The services that `test_models` deploys."""

from __future__ import annotations

import threading

import pandas as pd
import torch

import zcluster

PRICES = pd.DataFrame({"id": [2**60 + 1, 2**60 + 2, 2**60 + 3], "price": [0.5, 1.5, 2.5]})


@zcluster.service(threads=1)
class Model:
    def __init__(self) -> None:
        self.weights = torch.nn.Parameter(torch.ones(3))

    def get_weights(self):
        return self.weights

    def echo(self, value):
        return value

    def rows(self, tensor):
        yield from tensor

    def fail(self):
        raise ValueError(self.weights)

    def threads(self):
        counts = [torch.get_num_threads()]
        thread = threading.Thread(target=lambda: counts.append(torch.get_num_threads()))
        thread.start()
        thread.join()
        return counts

    @zcluster.batched(size=2, wait=600)
    def scale(self, tensors):
        for tensor in tensors:
            tensor *= 2
        return torch.stack(tensors) * self.weights[0]

    @zcluster.batched(size=2, wait=600)
    def best(self, tensors):
        return torch.stack(tensors).max(dim=1)

    @zcluster.batched(size=2, wait=600)
    def price(self, numbers):
        return PRICES.loc[numbers, "price"]

    @zcluster.batched(size=2, wait=600)
    def record(self, numbers):
        return PRICES.loc[numbers]

    @zcluster.batched(size=2, wait=600)
    def sorted_lengths(self, texts):
        return pd.Series(texts).str.len().sort_values()
