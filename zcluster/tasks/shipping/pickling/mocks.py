"""Copy the objects of `unittest.mock`, which cannot be pickled: a new mock gets the same configuration, but no calls.

`unittest.mock` has no public way to read a configuration, so this module reads its private attributes.
"""

import sys
import types
from typing import Any, Final

_SPECIFICATION: Final = ("_mock_wraps", "_mock_methods", "_spec_class", "_spec_asyncs", "_mock_name", "_mock_unsafe")
_INTERNAL: Final = ("_mock_", "_spec_", "__", "_is_coroutine", "method_calls")


def is_mock(value: Any) -> bool:
    """Return whether `unittest.mock` has made the value. With `autospec`, it makes functions that hold a mock."""
    if type(value) is types.FunctionType and "__wrapped__" not in vars(value):
        value = vars(value).get("mock")
    return issubclass(type(value), getattr(sys.modules.get("unittest.mock"), "NonCallableMock", ()))


def reduce_mock(mock: Any) -> tuple[Any, ...]:
    if type(mock) is types.FunctionType:
        return make_function, (vars(mock)["mock"],), (None, _added_attributes(mock))
    own = vars(mock)
    function = own.get("_mock_delegate")
    attributes = {name: child for name, child in own["_mock_children"].items() if is_mock(child)}
    attributes |= {name: value for name, value in own.items() if not name.startswith(_INTERNAL)}
    if callable(mock):
        attributes["return_value"] = function.return_value if function else own["_mock_return_value"]
        attributes["side_effect"] = function.side_effect if function else own.get("_mock_side_effect")
        if type(attributes["side_effect"]).__name__ == "_MockIter":
            attributes["side_effect"] = attributes["side_effect"].obj
    # Each mock has a class of its own, which holds its properties and the special methods that are plain functions.
    of_class = {
        name: value
        for name, value in vars(type(mock)).items()
        if name not in attributes and name[:6] != "_mock_" and (name[:2] != "__" or type(value) is types.FunctionType)
    }
    specification = {name: own[name] for name in _SPECIFICATION if name in own}
    bases = type(mock).__bases__
    kind = bases[0] if len(bases) == 1 else sys.modules["unittest.mock"].AsyncMock
    return kind, (), (attributes, of_class, specification), None, None, configure


def _added_attributes(function: types.FunctionType) -> dict[str, Any]:
    """Return the attributes that an `autospec` function has beyond its mock's, such as the records of a spy."""
    added = vars(function).keys() - {"mock", *dir(type(vars(function)["mock"]))}
    attributes = {name: vars(function)[name] for name in sorted(added) if not name.startswith(_INTERNAL)}
    return attributes | {"__name__": function.__name__}


def make_function(mock: Any) -> Any:
    def function(*args: Any, **kwargs: Any) -> Any:
        return mock(*args, **kwargs)

    async def async_function(*args: Any, **kwargs: Any) -> Any:
        return await mock(*args, **kwargs)

    made = async_function if issubclass(type(mock), sys.modules["unittest.mock"].AsyncMock) else function
    vars(made)["mock"] = mock
    return made


def configure(mock: Any, state: tuple[dict[str, Any], ...]) -> None:
    attributes, of_class, specification = state
    for name, value in attributes.items():
        setattr(mock, name, value)
    for name, value in of_class.items():
        setattr(type(mock), name, value)
    vars(mock).update(specification)
