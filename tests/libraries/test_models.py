"""Services and actors beside PyTorch and pandas."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest
import torch

import zcluster
from tests.e2e.cli.commands import COMMAND

WAIT_S = 120


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    site = tmp_path_factory.mktemp("site")
    shutil.copy(Path(__file__).with_name("served_models.py"), site)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as connected:
        command = [*COMMAND, "-c", str(cluster.directory), "deploy", "served_models", "--timeout", f"{WAIT_S}s"]
        subprocess.run(command, cwd=site, check=True)
        yield connected


@pytest.fixture
def model(client):
    return client.service("Model", timeout=WAIT_S)


@pytest.mark.parametrize(
    "tensor",
    [
        torch.arange(300_000.0),
        torch.ones(2, dtype=torch.bfloat16),
        torch.arange(12).reshape(3, 4).T[1:],
        torch.ones(3, requires_grad=True) * 2,
        torch.eye(3).to_sparse(),
        torch.tensor(1.5),
        torch.empty(0),
    ],
    ids=["large", "bfloat16", "view", "with gradient", "sparse", "scalar", "empty"],
)
def test_a_tensor_reaches_and_leaves_a_service(model, tensor) -> None:
    echoed = model.echo({"input": tensor}).result(WAIT_S)["input"]
    torch.testing.assert_close(echoed, tensor)
    assert echoed.requires_grad == tensor.requires_grad


def test_results_items_and_exceptions_of_a_service_are_copies(model) -> None:
    model.get_weights().result(WAIT_S).data.zero_()
    model.fail().exception(WAIT_S).args[0].data.zero_()
    assert model.get_weights().result(WAIT_S).tolist() == [1, 1, 1]
    assert [row.tolist() for row in model.rows(torch.eye(2))] == [[1, 0], [0, 1]]


def test_an_actor_has_copies_and_a_task_shares(client) -> None:
    class Holder:
        def __init__(self, weights):
            self.weights = weights.add_(1)

        def add(self, tensor):
            return self.weights.add_(tensor.add_(1))

    mine = torch.zeros(2)
    holder = client.actor(Holder, mine)
    holder.add(mine).result(WAIT_S).zero_()
    assert holder.add(mine).result(WAIT_S).tolist() == [3, 3]
    assert mine.tolist() == [0, 0]

    client.submit(lambda tensor: tensor.add_(1).tolist(), mine).result(WAIT_S)
    assert mine.tolist() == [1, 1]


def test_a_row_of_a_batch_takes_no_other_row_along(client, model) -> None:
    first, second = client.gather([model.scale(torch.ones(3)), model.scale(torch.zeros(3))])
    assert (first.tolist(), second.tolist()) == ([2, 2, 2], [0, 0, 0])
    assert first.untyped_storage().nbytes() == first.nbytes


def test_a_tensor_that_is_tried_again_is_scaled_once(client, model) -> None:
    results = client.gather([model.scale(torch.ones(1)), model.scale(torch.ones(2))])
    assert [result.tolist() for result in results] == [[2], [2, 2]]


def test_values_and_indices_are_not_taken_for_the_answers_of_two_items(model) -> None:
    calls = [model.best(torch.ones(3)), model.best(torch.zeros(3))]
    assert [type(call.exception(WAIT_S)) for call in calls] == [zcluster.InvalidInput] * 2


@pytest.mark.parametrize("numbers", [(0, 1), (1, 0), (2, 0), (1, 1)])
def test_each_caller_gets_its_own_row_of_a_pandas_result(client, model, numbers) -> None:
    assert client.gather([model.price(number) for number in numbers]) == [number + 0.5 for number in numbers]
    records = client.gather([model.record(number) for number in numbers])
    assert [record["id"] for record in records] == [2**60 + 1 + number for number in numbers]


def test_a_sorted_series_still_answers_by_its_index(client, model) -> None:
    assert client.gather([model.sorted_lengths("long"), model.sorted_lengths("a")]) == [4, 1]


def test_threads_limits_pytorch_in_every_thread(model) -> None:
    assert model.threads().result(WAIT_S) == [1, 1]
