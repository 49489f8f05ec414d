"""Arrays that share a chunk's pickle are still separate copies."""

import pickle

import numpy
import pytest

from zcluster.tasks.protocol import CHUNK
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.calls import run_call
from zcluster.tasks.shipping.together import join_arguments

pytestmark = pytest.mark.medium


def run_chunk(function, calls):
    _, data, buffers = run_call(function, *payload.dump((calls,)), CHUNK)
    return payload.load(data, buffers)[1]


def test_each_call_has_its_own_array():
    whole = numpy.zeros(4)
    views = [whole[:3], whole[1:]]
    results = run_chunk(lambda view: view.__iadd__(1), join_arguments(payload.Singles(views), views, 1000))
    assert [result.tolist() for result in results] == [[1, 1, 1]] * 2
    assert [result[0] for result in run_chunk(whole.__iadd__, payload.Singles([1, 1]))] == [1, 2]
    for items in ([whole, whole], [numpy.array([{}]), numpy.array([{}])], [numpy.zeros(200), whole]):
        assert join_arguments(items, items, 1000) is None


def test_a_result_has_the_layout_that_pickle_gives():
    arrays = [numpy.ones((4, 3, 2)).transpose(1, 0, 2), numpy.ones(6, ">f8")[::2], numpy.ones((2, 3), order="F")]
    for array, result in zip(arrays, run_chunk(arrays.__getitem__, payload.Singles([0, 1, 2])), strict=True):
        expected = pickle.loads(pickle.dumps(array, 5))
        assert (result.strides, result.dtype) == (expected.strides, expected.dtype)
