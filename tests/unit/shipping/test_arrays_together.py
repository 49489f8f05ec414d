"""Arrays that share a chunk's pickle are still separate copies."""

import numpy

from zcluster.shipping import payload
from zcluster.shipping.calls import run_call
from zcluster.shipping.together import join_arguments
from zcluster.tasks.protocol import CHUNK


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
