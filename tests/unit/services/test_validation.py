"""The option `validate`, apart from what FastAPI decides; what a deploy says about it; and what the log gets."""

import asyncio
import dataclasses
import functools
import re
import traceback
from collections.abc import Iterable, Sequence
from datetime import date
from decimal import Decimal
from pathlib import Path
from random import Random
from typing import Annotated, Any, Literal, NamedTuple

import attrs
import msgspec
import pydantic
import pytest
from annotated_types import Gt
from pydantic import Field

import zcluster
from tests.depth import SEED, deep
from tests.unit.services.annotated_calls import Colour, Order, Point, Receiver, draw, method_with, parameter
from zcluster.actors.connection import AS_JSON, AS_UPLOAD, CallContext
from zcluster.adapters.ray.replica import RayReplica
from zcluster.jobs.model.shell_arguments import ShellArgument
from zcluster.services import validation
from zcluster.services.backend import Blueprint
from zcluster.services.definition import service_of
from zcluster.services.http_calls import CallFailed, validate_other_call
from zcluster.services.results import jsonable
from zcluster.services.validation import RejectedCall

pytestmark = pytest.mark.medium

SECRET = "open-sesame"


class Item(msgspec.Struct):
    count: Annotated[int, msgspec.Meta(gt=0)]


@attrs.define
class Size:
    width: int


@dataclasses.dataclass
class Limited:
    count: Annotated[int, Gt(0)]


class Tensor:
    pass


@pytest.fixture(autouse=True)
def forget_declarations(monkeypatch):
    monkeypatch.setattr("zcluster.apps.parts.declared", set())


def reason(receiver, *call):
    with pytest.raises(RejectedCall) as caught:
        receiver(*call)
    return caught.value.detail


def warnings_of(validate, **methods):
    cls = zcluster.service(validate=validate)(type("Shop", (), methods))
    return list(service_of(cls).warnings(cls))


def test_the_option_takes_only_a_bool():
    with pytest.raises(zcluster.WrongType, match="True or False"):
        warnings_of("strict")


def test_a_rejection_names_each_invalid_or_missing_argument():
    def buy(self, order: Order, price: float, count: int): ...

    detail = reason(Receiver(buy), [{"count": -5}, "dear"])
    assert re.fullmatch("the argument 'order' .* count: .* than 0; .* 'price' .* number; .* 'count' is missing", detail)


@pytest.mark.parametrize("call", [([1, 2], {}), ([1], {"count": 1}), ([], {"cuont": 1}), ([], {"count": 1, "N": 2})])
def test_a_surplus_argument_is_rejected(call):
    def buy(self, count: int = Field(1, alias="N")): ...

    assert Receiver(buy)([], {"N": "2"}) == {"count": 2}
    assert reason(Receiver(buy), *call)


def test_null_is_none_if_that_fits_and_else_the_default():
    def buy(self, needed: int | None, limit: int | None = 3, count: int = 1, top: int = Field(2)): ...

    assert Receiver(buy)([None] * 4) == {"needed": None, "limit": None, "count": 1, "top": 2}
    assert reason(Receiver(method_with(parameter("count", int))), [None])


def test_each_kind_of_parameter_is_converted():
    def buy(self, first: int, second: int = Field(2), /, *more: int, last: Iterable[int] = (), **other: float): ...

    assert Receiver(buy)(["1"]) == {"first": 1, "second": 2, "more": (), "last": (), "other": {}}
    expected = {"first": 1, "second": 5, "more": (6,), "last": [7], "other": {"first": 1.5}}
    assert Receiver(buy)(["1", "5", "6"], {"last": ["7"], "first": "1.5"}) == expected
    assert reason(Receiver(buy), [1, 2, "x"])
    assert reason(Receiver(buy), [1], {"any": "x"})


def test_a_decorator_cannot_shift_an_argument_past_its_check():
    def buy(self, user: str = "", count: int = 1): ...

    shifting = functools.wraps(buy)(lambda self, *args, **kwargs: buy(self, "ada", *args, **kwargs))
    args, kwargs = Receiver(shifting).parameters.validator.arguments(["x"], {})
    with pytest.raises(TypeError, match="positional arguments"):
        shifting(None, *args, **kwargs)
    assert Receiver(shifting).parameters.validator.arguments([], {"count": "2"}) == ((), {"count": 2})


def test_a_dump_of_a_converted_model_can_be_returned():
    class Image(pydantic.BaseModel):
        url: pydantic.HttpUrl
        key: pydantic.SecretStr

    dump = Image(url="https://example.org/a", key="secret").model_dump()
    assert jsonable(dump) == {"url": "https://example.org/a", "key": "**********"}


def test_a_decorator_finds_a_positional_argument_in_its_place():
    def profile(self, user: int, session=None): ...

    assert Receiver(profile).parameters.validator.arguments(["7"], {}) == ((7,), {})


@pytest.mark.parametrize(
    ("annotation", "good", "converted", "bad"),
    [
        (Item, {"count": 1}, Item(1), {"count": 0}),
        (list[Size], [{"width": 1}], [Size(1)], [{}]),
        (Annotated[int, msgspec.Meta(gt=0)], 1, 1, 0),
        (Tensor | None, None, None, [1.5]),
    ],
)
def test_types_that_pydantic_lacks_are_checked_too(annotation, good, converted, bad):
    receiver = Receiver(method_with(parameter("value", annotation)))
    assert receiver([good]) == {"value": converted}
    assert reason(receiver, [bad])


def test_without_pydantic_json_must_have_the_exact_type(monkeypatch):
    def buy(self, point: Point, day: date, count: int, is_gift: bool = False): ...

    monkeypatch.setattr(validation, "_pydantic", lambda: None)
    expected = {"point": Point(1), "day": date(2030, 1, 2), "count": 12, "is_gift": True}
    assert Receiver(buy)([{"x": 1}, "2030-01-02", 12, True]) == expected
    form = {"point": ['{"x": 1}'], "day": ["2030-01-02"], "count": ["12"], "is_gift": ["on"]}
    assert Receiver(buy)([], form, AS_UPLOAD) == expected
    assert "'count'" in reason(Receiver(buy), [{"x": 1}, "2030-01-02", "12"])


@pytest.mark.parametrize(
    ("annotation", "is_batched", "has_pydantic"),
    [
        ("Undefined", False, True),
        (Annotated[list[Item], Field(max_length=1)], False, True),
        (Tensor, True, True),
        (Annotated[list[int], Gt(0)], True, True),
        (Annotated[int, Gt(0)], False, False),
        (Limited, False, False),
        (Point | Limited, False, False),
    ],
)
def test_an_annotation_is_never_ignored(monkeypatch, caplog, annotation, is_batched, has_pydantic):
    if not has_pydantic:
        monkeypatch.setattr(validation, "_pydantic", lambda: None)
    method = method_with(parameter("value", annotation, None), is_batched=is_batched)
    (warning,) = warnings_of(True, take=method)
    assert warning.startswith("Shop.take() takes value only through a handle")
    assert "cannot check" in reason(Receiver(method), [1])
    assert "cannot check the annotation of value" in caplog.text
    assert Receiver(method)() == {"value": None}


def test_the_shells_arguments_are_validated_and_a_programs_are_not():
    def buy(self, name: str, price: Decimal, count: Annotated[int, Gt(0)]): ...

    parameters = Receiver(buy).parameters
    typed = [ShellArgument(12, "12"), ShellArgument(1.1, "1.10"), ShellArgument(3, "3")]
    assert repr(validate_other_call(parameters, typed, {})) == repr((("12", Decimal("1.10"), 3), {}))
    with pytest.raises(RejectedCall):
        validate_other_call(parameters, [*typed[:2], ShellArgument(0, "0")], {})
    assert validate_other_call(parameters, [1, 2, 0], {}) == ((1, 2, 0), {})


def test_without_validation_a_form_gives_plain_values():
    def buy(self, order: Order, count: int, day: date, picture: bytes): ...

    form = {"order": ['{"count": 1}'], "count": ["3"], "day": ["2030-01-02"], "picture": [b"1"]}
    expected = {"order": {"count": 1}, "count": 3, "day": "2030-01-02", "picture": b"1"}
    assert Receiver(buy, validate=False)([], form, AS_UPLOAD) == expected


def test_a_service_without_the_option_validates():
    assert service_of(zcluster.service(type("Shop", (), {}))).validate


def test_without_validation_json_stays_untouched():
    for seed in range(deep(200)):
        annotation, draw_value = draw(Random(f"{SEED} {seed}"))
        receiver = Receiver(method_with(parameter("value", annotation)), validate=False)
        assert all(receiver([value])["value"] is value for value in [draw_value() for _ in range(10)])


# -- in a replica. That of Ray runs without Ray -----------------------------------------------------------------------
class Login(pydantic.BaseModel):
    user: str
    password: str

    @pydantic.field_validator("user")
    @classmethod
    def check(cls, user):
        raise ValueError(f"{user} is unknown")


class Door:
    def enter(self, login: Login, **colours: Colour):
        return Login.model_validate(login).user

    @zcluster.batched(size=1)
    def double(self, number: list[int]):
        return [2 * one for one in number]


def call_replica(monkeypatch, validate, method, kwargs, encoding):
    """Return the result of a call, and the replica's figures. Without an encoding, the caller sends no context."""

    async def call():
        replica = RayReplica(Blueprint("Door", Door, "", lambda: None, 1.0, validate=validate))
        context = msgspec.msgpack.encode(CallContext(http=encoding)) if encoding else b""
        try:
            return await replica.call(method, (), kwargs, encoded=context), await replica.probe("now")
        finally:
            await replica.probe("drain")

    monkeypatch.setattr("zcluster.services.backend._number", None)  # a replica sets it
    return asyncio.run(call())


@pytest.mark.parametrize(("validate", "expected"), [(True, 24), (False, "1212")])
def test_the_option_holds_on_ray(monkeypatch, validate, expected):
    assert call_replica(monkeypatch, validate, "double", {"number": "12"}, AS_JSON)[0] == expected


def test_a_rejected_shell_argument_is_a_wrong_type_on_ray(monkeypatch):
    with pytest.raises(zcluster.WrongType, match="'number' does not match") as caught:
        call_replica(monkeypatch, True, "double", {"number": ShellArgument("x", "x")}, "")
    assert caught.value.__context__ is None


@pytest.mark.parametrize(
    ("kwargs", "encoding"),
    [
        ({"login": {"password": SECRET}}, AS_JSON),
        ({"login": {"user": SECRET, "password": ""}}, AS_JSON),
        ({"login": {}, SECRET: SECRET}, AS_JSON),
        ({"login": [f'{{"password": "{SECRET}"}}']}, AS_UPLOAD),
        ({SECRET: [SECRET]}, AS_UPLOAD),
    ],
)
def test_a_rejected_call_leaves_no_value_in_the_log_or_the_status(monkeypatch, caplog, kwargs, encoding):
    failure, reading = call_replica(monkeypatch, True, "enter", kwargs, encoding)
    assert isinstance(failure, CallFailed)
    assert failure.reason == "refused"
    assert "Door.enter() raised" in caplog.text
    assert reading.methods["enter"].last_error is not None
    assert SECRET not in caplog.text + repr(reading)


@pytest.mark.parametrize(("args", "encoding"), [([SECRET], AS_JSON), ([[SECRET]], AS_UPLOAD)])
def test_a_validators_crash_gives_the_caller_its_type_and_the_log_its_lines(args, encoding):
    def look_up(code):
        return {"de": "Germany"}[code]

    country = Annotated[str, pydantic.AfterValidator(look_up)]
    with pytest.raises(RejectedCall) as caught:
        Receiver(method_with(parameter("country", country)))(args, {}, encoding)
    logged = "".join(traceback.format_exception(caught.value))
    assert caught.value.detail.endswith("raised KeyError")
    assert "in look_up" in logged
    assert SECRET not in logged


def test_an_inner_iterable_lets_no_unchecked_item_through():
    assert "cannot check" in reason(
        Receiver(method_with(parameter("rows", Iterable[int] | None))), [["a"]], {}, AS_JSON
    )


def model_of(annotation, **config):
    return pydantic.create_model("Model", type=(annotation, ...), __config__=config)


NESTINGS = [
    (lambda inner: inner, lambda value: value),
    (lambda inner: inner | None, lambda value: value),
    (lambda inner: list[inner], lambda value: [value]),
    (lambda inner: dataclasses.make_dataclass("Record", [("default", inner)]), lambda value: {"default": value}),
    (lambda inner: model_of(inner, arbitrary_types_allowed=True), lambda value: {"type": value}),
]


@pytest.mark.parametrize(("nest", "wrap"), NESTINGS)
@pytest.mark.parametrize("kind", [list, set, Sequence, dict])
def test_a_large_argument_is_checked_up_to_its_first_error(nest, wrap, kind):
    def filled(item):
        return wrap(dict.fromkeys(map(str, range(2000)), item) if kind is dict else [item] * 2000)

    seen = []
    item = Annotated[int, pydantic.BeforeValidator(lambda value: seen.append(value) or value)]
    annotation = nest(dict[str, item] if kind is dict else kind[item])
    receiver = Receiver(method_with(parameter("value", annotation)))
    assert "0: Input should be a valid integer" in reason(receiver, [filled("x")])
    assert seen == ["x"]
    assert getattr(annotation, "__pydantic_complete__", True)
    assert receiver([filled("1")])["value"] == pydantic.TypeAdapter(annotation).validate_python(filled("1"))


def test_a_wrap_validator_gets_all_errors_and_a_caller_the_first():
    def count_errors(value, handler):
        try:
            return handler(value)
        except pydantic.ValidationError as error:
            return error.error_count()

    counting = Annotated[list[int], pydantic.WrapValidator(count_errors)]
    assert Receiver(method_with(parameter("value", counting)))([["x"] * 2000]) == {"value": 2000}
    closed = Receiver(method_with(parameter("value", model_of(int, extra="forbid"))))
    assert reason(closed, [dict.fromkeys(["type", *map(str, range(2000))], 1)]).count("Extra") == validation.REASONS_MAX


@pytest.mark.parametrize("nest", [nest for nest, _ in NESTINGS])
@pytest.mark.parametrize("validate", [True, False])
def test_a_deploy_warns_of_paths(nest, validate):
    def found(annotation):
        return " ".join(warnings_of(validate, take=method_with(parameter("value", nest(annotation)))))

    assert "any file in value" in found(Path)
    for fine in (Any, object, bytes, date, Order, Sequence[int], Literal["a"], Annotated[int, ""]):
        assert not found(fine), fine


@pytest.mark.parametrize("config", [{}, {"defer_build": True}, {"hide_input_in_errors": True}, {"strict": True}])
def test_without_pydantics_check_a_large_model_is_checked_up_to_its_first_error(monkeypatch, config):
    monkeypatch.setattr(validation, "_pydantic", lambda: None)
    receiver = Receiver(method_with(parameter("value", model_of(list[int], **config))))
    assert receiver([{"type": ["1"] * 2000}])["value"].type == [1] * 2000
    detail = reason(receiver, [{"type": [SECRET] * 2000}])
    assert "1 validation error for Model" in detail
    assert (SECRET in detail) != ("hide_input_in_errors" in config)


def test_without_pydantics_check_a_large_model_keeps_its_own_model_validate(monkeypatch):
    class Wrapped(model_of(list[int])):
        @classmethod
        def model_validate(cls, value, **options):
            return super().model_validate({"type": value}, **options)

    monkeypatch.setattr(validation, "_pydantic", lambda: None)
    assert Receiver(method_with(parameter("value", Wrapped)))([[1] * 2000])["value"].type == [1] * 2000


@pytest.mark.parametrize(("option", "given"), [("str_strip_whitespace", " 1 "), ("coerce_numbers_to_str", 1)])
def test_the_config_of_a_large_model_reaches_a_type_that_it_uses_twice(option, given):
    class Tag(NamedTuple):
        name: str

    model = model_of(model_of(list[tuple[Tag, Tag]], **{option: True}))
    receiver = Receiver(method_with(parameter("value", model)))
    for count in (1, 2000):
        value = receiver([{"type": {"type": [[[given], [given]]] * count}}])["value"]
        assert set(value.type.type) == {(Tag("1"), Tag("1"))}
