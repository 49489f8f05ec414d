"""Take a class apart, and build it again in a process that cannot import it.

A class arrives in two steps, so that its attributes can refer to it: `build` makes the bare class, and `fill` sets the
attributes. The program's own `__init_subclass__` hooks and metaclasses do not run again. Their effects on the class are
among its attributes, and their effects elsewhere are sent with the program's globals and modules.

A library's hooks do run again, on a body that has only the plain attributes. What they then store in a module of their
package lacks the values of the real body. A *helper* is a class that they generate there, and name after the program's
class. It is sent with its attributes, which replace those of the receiver's. A definition that names anything else
that the hooks have stored cannot be loaded.
"""

import abc
import enum
import functools
import importlib
import pickle
import re
import sys
import types
import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.base.signatures import Deferred, annotate, read_annotations
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.pickling import cloudpickle_internals
from zcluster.tasks.shipping.pickling.placeholders import warn
from zcluster.tasks.shipping.pickling.value_types import ABSENT, CLASS_CACHES, HEAP_TYPE, PLAIN, own_attributes
from zcluster.tasks.shipping.script import is_installed

_MEMBER_ATTRIBUTES: Final = frozenset(("_name_", "__objclass__", "_sort_order_", "_inverted_"))
_ENUM_TABLES: Final = ("_generate_next_value_", "_member_names_", "_member_map_", "_member_type_", "_value2member_map_")
_METHODS: Final = (types.FunctionType, classmethod, staticmethod)
_GENERIC: Final = "__pydantic_generic_metadata__"
_STRUCT_OPTIONS: Final = """frozen eq order repr_omit_defaults omit_defaults forbid_unknown_fields array_like gc weakref
    dict cache_hash tag tag_field"""

received: Final[weakref.WeakKeyDictionary[type, dict[str, Any]]] = weakref.WeakKeyDictionary()
"""The classes that another process has defined, each with a record of the attributes that it sent last."""
_remade: Final[dict[tuple[str, str], str]] = {}
"""For each (module, name) that a library's hook has assigned in `build`, the name of the class that was being built.
The name is empty once the object there has the sender's attributes."""


class Parts(NamedTuple):
    """A class, taken apart. `make(*args)` gives the bare class; `args` end with its number and one unused value."""

    make: Callable[..., type]
    args: tuple[Any, ...]
    attributes: dict[str, Any]
    members: dict[str, dict[str, Any]]  # of an enumeration: the attributes of each


# -- the classes in a result -------------------------------------------------------------------------------------------
# A result that becomes the input of another task is not unpickled on its way, so its pickle begins with a list of the
# classes in it. Unpicklers push that list and pop it again.
#
#     | PROTO 5 | BINBYTES | length u32 | class numbers, as text | POP | the pickle itself |
_LISTING: Final = pickle.PROTO + b"\x05" + pickle.BINBYTES
_LISTING_START: Final = len(_LISTING) + 4


class Listed(NamedTuple):
    """The numbers of the classes that a pickle refers to by number, and of those that it carries by value."""

    referred: list[str]
    carried: list[str]


def listing(referred: Iterable[type], carried: Iterable[type]) -> bytes:
    """Return the bytes that go in front of a pickle with these classes; none if there are no classes."""
    text = ";".join(" ".join(map(cloudpickle_internals.class_number, some)) for some in (referred, carried))
    return b"" if text == ";" else _LISTING + len(text).to_bytes(4, "little") + text.encode() + pickle.POP


def listed_in(head: bytes) -> Listed | None:
    """Return the listing at the start of a pickle, if it has one."""
    if not head.startswith(_LISTING):
        return None
    length = int.from_bytes(head[len(_LISTING) : _LISTING_START], "little")
    if head[_LISTING_START + length : _LISTING_START + length + 1] != pickle.POP:  # large `bytes`, which have no frame
        return None
    referred, _, carried = head[_LISTING_START : _LISTING_START + length].decode().partition(";")
    return Listed(referred.split(), carried.split())


# -- taking apart ------------------------------------------------------------------------------------------------------
def take_apart(cls: type) -> Parts:
    """Split a class into the recipe for the bare class (for `build`) and its attributes (for `fill`)."""
    needed = {**cloudpickle_internals.class_attributes(cls), **_overrides(cls)}
    attributes = {name: needed[name] for name in vars(cls).copy() if name in needed} | needed  # in their order
    for name, value in list(attributes.items()):
        if name in CLASS_CACHES or type(value) is types.MemberDescriptorType or type(value).__name__ == "CField":
            del attributes[name]
    if annotations := read_annotations(cls, defers=True):
        attributes["__annotations__"] = annotations
    attributes.pop("__annotate__", None)
    if isinstance(cls, enum.EnumType):
        return _enum_parts(cls, attributes)
    attributes["__qualname__"] = cls.__qualname__
    if issubclass(cls, msgspec.Struct):
        return _struct_parts(cls, attributes)
    namespace = {name: vars(cls)[name] for name in ("__module__", "__orig_bases__", "__slots__") if name in vars(cls)}
    if isinstance(vars(cls).get("__dict__"), property):
        namespace["__dict__"] = vars(cls)["__dict__"]
    if vars(cls).get(_GENERIC, {}).get("origin"):
        namespace[_GENERIC] = dict(vars(cls)[_GENERIC])  # a copy is complete even if its arguments lead back here
    has_hooks = bool(packages_with_hooks(type(cls), cls.__bases__))
    if has_hooks:  # they often register a class under a name from its body
        namespace |= {name: value for name, value in attributes.items() if type(value) in PLAIN and name[:2] != "__"}
    args = (type(cls), cls.__name__, cls.__bases__, namespace, cloudpickle_internals.class_number(cls), None)
    if has_hooks and (keywords := script.current().keywords_of(cls)):
        return Parts(make_with_keywords, (*args[:4], keywords, *args[4:]), attributes, {})
    return Parts(cloudpickle_internals.class_maker(), args, attributes, {})


def _overrides(cls: type) -> dict[str, Any]:
    """Return the class's own attributes, whether or not a base has the same value.

    cloudpickle omits those that repeat a base's value, but the base's may change later. This leaves out `_abc_impl`
    and names that end in `_`, except those that begin with `__` and have a value of a PLAIN type.
    """
    return {
        name: value
        for name, value in vars(cls).items()
        if (name[-1:] != "_" and name != "_abc_impl") or (name[:2] == "__" and type(value) in PLAIN)
    }


def _enum_parts(cls: Any, attributes: dict[str, Any]) -> Parts:
    for name in (*_ENUM_TABLES, *cls.__members__):
        attributes.pop(name, None)
    values = {name: member._value_ for name, member in cls.__members__.items()}
    members = {
        name: {key: value for key, value in vars(member).items() if key not in _MEMBER_ATTRIBUTES}
        for name, member in cls.__members__.items()
    }
    args = (
        cls.__bases__,
        cls.__name__,
        cls.__qualname__,
        values,
        cls.__module__,
        cloudpickle_internals.class_number(cls),
        None,
    )
    if cls._member_type_ is object or all(_is_own_value(member) for member in cls.__members__.values()):
        return Parts(cloudpickle_internals.enum_maker(), args, attributes, members)
    contents = {name: _content(member) for name, member in cls.__members__.items()}
    return Parts(make_mixed_enum, (*args[:5], contents, *args[5:]), attributes, members)


def _content(member: Any) -> tuple[Any, ...]:
    """Return the arguments for the `__new__` of the data type that the member's enumeration is mixed with."""
    arguments = getattr(member._member_type_, "__getnewargs__", None)
    return () if arguments is None else tuple(arguments(member))


def _is_own_value(member: Any) -> bool:
    """Return whether an enumeration's member is a number or string that equals its `value`, as in `IntEnum`."""
    return member._member_type_ in (int, str, float, bytes) and _content(member) == (member._value_,)


def _struct_parts(cls: Any, attributes: dict[str, Any]) -> Parts:
    """Take a `msgspec.Struct` apart, which needs its fields and options at the moment of its creation."""
    names, defaults = cls.__struct_fields__, cls.__struct_defaults__
    default_of = dict(zip(reversed(names), reversed(defaults), strict=False))
    encoded = dict(zip(names, cls.__struct_encode_fields__, strict=True))
    fields: dict[str, dict[str, Any]] = {}
    for name in filter(encoded.__contains__, attributes.get("__annotations__", {})):
        default = default_of.get(name, msgspec.NODEFAULT)
        given = {"default_factory": default.factory} if type(default).__name__ == "Factory" else {"default": default}
        fields[name] = {"name": encoded[name], **given}
    options = {name: getattr(cls.__struct_config__, name) for name in _STRUCT_OPTIONS.split()}
    options["kw_only"] = any(name not in cls.__match_args__ for name in fields)
    namespace = {name: vars(cls)[name] for name in ("__module__", "__orig_bases__") if name in vars(cls)}
    own = {name: value for name, value in attributes.items() if not name.startswith(("__struct_", "__slots__"))}
    described = (cls.__name__, cls.__bases__, namespace, fields, options, "__post_init__" in own)
    return Parts(make_struct, (*described, cloudpickle_internals.class_number(cls), None), own, {})


def names_in_annotations(annotations: Iterable[Any]) -> list[str]:
    """Return the names in annotations that are strings: `typing.get_type_hints` looks them up in the module."""
    names: list[str] = []
    for annotation in annotations:
        if isinstance(annotation, str):
            names += re.findall(r"(?<![\w.])[^\W\d]\w*", annotation)
        elif type(annotation).__name__ == "ForwardRef":
            names += names_in_annotations([annotation.__forward_arg__])
        elif type(annotation).__module__ in ("typing", "types") and type(getattr(annotation, "__args__", 0)) is tuple:
            names += names_in_annotations(annotation.__args__)
    return names


# -- building ----------------------------------------------------------------------------------------------------------
def is_defined_by_program(cls: type) -> bool:
    """Return whether the program defines the class, in its script or in one of its own modules."""
    file = getattr(sys.modules.get(cls.__module__), "__file__", None)
    return cls in received or cls.__module__ == "__main__" or (isinstance(file, str) and not is_installed(file))


def all_classes() -> list[type]:
    """Return the classes of this process."""
    seen: dict[int, type] = {}
    todo: list[type] = [object]
    while todo:
        subclasses: list[type] = type.__subclasses__(todo.pop())
        for cls in subclasses:
            if id(cls) not in seen:
                seen[id(cls)] = cls
                todo.append(cls)
    return list(seen.values())


def packages_with_hooks(metaclass: type, bases: tuple[type, ...]) -> set[str]:
    """Return the libraries whose metaclass or `__init_subclass__` runs when such a class is created."""
    owners = [one for base in bases for one in base.__mro__[:-1] if "__init_subclass__" in vars(one)]
    modules = {str(one.__module__) for one in (*owners, *metaclass.__mro__[:-2]) if not is_defined_by_program(one)}
    return {module.partition(".")[0] for module in modules - {"abc", "typing", "_ctypes", "ctypes"}}


@contextmanager
def _noting_remade(class_name: str, packages: set[str]) -> Iterator[None]:
    """Note in `_remade` what the block assigns in the imported modules of these packages."""
    loaded = sys.modules.copy() if packages else {}
    modules = {name: one for name, one in loaded.items() if name.partition(".")[0] in packages}
    before = {name: own_attributes(module).copy() for name, module in modules.items()}
    yield
    for module_name, module in modules.items():
        for name, value in own_attributes(module).copy().items():
            if before[module_name].get(name, ABSENT) is not value:
                _remade[module_name, name] = class_name


def refuse_if_remade(module: str, name: str) -> None:
    """Raise LookupError if a pickle names what a library's hook has made of a bare class."""
    if class_name := _remade.get((module, name)):
        raise LookupError(f"{module}.{name} lacks the values that the class {class_name} declares")


def is_generated(cls: type) -> bool:
    """Return whether a class stands at the top of its module, and has no method that a class statement there made."""
    functions = (getattr(one, "__func__", one) for one in vars(cls).values() if type(one) in _METHODS)
    has_method = any(getattr(one, "__qualname__", "").startswith(f"{cls.__qualname__}.") for one in functions)
    is_ordinary = type(cls) in (type, abc.ABCMeta) and bool(cls.__flags__ & HEAP_TYPE)
    return is_ordinary and "." not in cls.__qualname__ and not has_method


def find_helper(module: str, name: str, bases: tuple[type, ...]) -> Any:
    """Return a helper class. Make it if the hook has not, since it saw only a bare class. Pickles call this."""
    namespace = vars(importlib.import_module(module))
    if name not in namespace:
        namespace[name] = type(name, bases, {"__module__": module})
        _remade[module, name] = ""
    if (module, name) in _remade:
        _remade[module, name] = ""
        if namespace[name].__bases__ != bases:
            namespace[name].__bases__ = bases
    return namespace[name]


def fill_helper(cls: type, attributes: dict[str, Any]) -> None:
    """Give a helper class the sender's attributes, unless no hook has made it in `build`. Pickles call this.

    Raises:
        LookupError: Its name belongs to the helper of another class here.
    """
    if (cls.__module__, cls.__qualname__) in _remade:
        fill(cls, attributes, [name for name in vars(cls) if name not in attributes and name[:1] != "_"])
    elif any(type(one) in PLAIN and name[:1] != "_" and vars(cls).get(name) != one for name, one in attributes.items()):
        raise LookupError(f"{cls.__module__}.{cls.__qualname__} has other values in this process")


@contextmanager
def _without_hooks(bases: tuple[type, ...], chosen: Callable[[type], bool]) -> Iterator[None]:
    """Replace the `__init_subclass__` of the chosen ancestors by one that only calls the next."""
    ancestors = {ancestor for base in bases for ancestor in base.__mro__}
    hooks = {
        one: vars(one)["__init_subclass__"]
        for one in ancestors
        if type(vars(one).get("__init_subclass__")) is classmethod and chosen(one)
    }
    for owner in hooks:
        _setter(owner)("__init_subclass__", classmethod(functools.partial(_call_next_hook, owner)))
    try:
        yield
    finally:
        for owner, hook in hooks.items():
            _setter(owner)("__init_subclass__", hook)


def _call_next_hook(owner: Any, cls: type) -> None:
    super(owner, cls).__init_subclass__()


def build(make: Callable[..., type], args: tuple[Any, ...]) -> type:
    """Return the class that came before under the same number, or a new one without attributes."""
    known = cloudpickle_internals.numbered_classes().get(args[-2])
    if known is not None:
        if known in received and make is cloudpickle_internals.class_maker() and known.__bases__ != args[2]:
            _setter(known)("__bases__", args[2])  # the module of a base was reloaded
        return known
    if make not in (cloudpickle_internals.class_maker(), make_with_keywords):
        with _without_hooks(args[1] if make is make_struct else args[0], is_defined_by_program):
            return make(*args)
    metaclass, _, bases = args[:3]
    try:
        packages = packages_with_hooks(metaclass, bases)
        with _without_hooks(bases, is_defined_by_program), _noting_remade(args[1], packages):
            return _bypass(_needs_body, args) if _needs_body(metaclass) else make(*args)
    except Exception as error:  # a library's hook needs more of the class's body
        warn(f"the effect of defining {args[1]} on its library", f"{type(error).__name__}: {error}")
        with _without_hooks(bases, lambda _: True):
            return _bypass(lambda one: isinstance(vars(one).get("__new__"), staticmethod), args)


def _needs_body(metaclass: type) -> bool:
    """Return whether a metaclass must be bypassed, because it may expect the full body of the class."""
    return is_defined_by_program(metaclass) or metaclass.__name__ in ("_TypedDictMeta", "ModelMetaclass")


def _bypass(skipped: Callable[[type], bool], args: tuple[Any, ...]) -> type:
    """Make a class with the first ancestor of its metaclass that is not skipped."""
    metaclass, name, bases, namespace, *_, number, _ = args
    maker = next(one for one in metaclass.__mro__ if one is abc.ABCMeta or not skipped(one))
    cls = maker.__new__(metaclass, name, bases, dict(namespace))
    maker.__init__(cls, name, bases, dict(namespace))
    if generic := namespace.get(_GENERIC):
        # pydantic's `Page[int]` is a subclass from a cache. Only that cache can make it the same class here, because
        # the expression needs complete classes, whose fields may lead back to this one.
        cache, origin, given = sys.modules["pydantic._internal._generics"], generic["origin"], generic["args"]
        cls = cache.get_cached_generic_type_late(origin, given, origin, given) or cls
        cache.set_cached_generic_type(origin, given, cls, origin, given)
    return cloudpickle_internals.give_number(cls, number)


def make_with_keywords(
    metaclass: type,
    name: str,
    bases: tuple[type, ...],
    namespace: dict[str, Any],
    keywords: dict[str, Any],
    number: str,
    _: None,
) -> type:
    """Make a bare class whose statement had keywords, as in `class A(Base, table=True)`. Pickles call this."""
    cls = types.new_class(name, bases, {**keywords, "metaclass": metaclass}, lambda body: body.update(namespace))
    return cloudpickle_internals.give_number(cls, number)


def make_mixed_enum(
    bases: tuple[Any, ...],
    name: str,
    qualname: str,
    values: dict[str, Any],
    module: str,
    contents: dict[str, tuple[Any, ...]],
    number: str,
    _: None,
) -> type:
    """Make an enumeration whose members are instances of a data type, with values of their own."""
    metaclass: Any = type(bases[-1])
    namespace = metaclass.__prepare__(name, bases)

    def new_member(cls: Any, member_name: str) -> Any:
        member = cls._member_type_.__new__(cls, *contents[member_name])
        member._value_ = values[member_name]
        return member

    namespace.update({"__new__": new_member, "__init__": lambda *_: None, "__module__": module})
    namespace.update({member_name: member_name for member_name in values})
    cls = metaclass.__new__(metaclass, name, bases, namespace)
    cls.__qualname__ = qualname
    del cls.__init__
    return cloudpickle_internals.give_number(cls, number)


def make_struct(
    name: str,
    bases: tuple[type, ...],
    namespace: dict[str, Any],
    fields: dict[str, dict[str, Any]],
    options: dict[str, Any],
    has_post_init: bool,
    number: str,
    _: None,
) -> type:
    """Make a `msgspec.Struct`. The types of its fields come with the attributes; msgspec reads them on first use."""

    def post_init(self: Any) -> None:
        vars(cls)["__post_init__"](self)

    if has_post_init:  # msgspec keeps the function that it finds when the class is created
        namespace = {**namespace, "__post_init__": post_init}
    declared = [(field, Any, msgspec.field(**given)) for field, given in fields.items()]
    cls: type = msgspec.defstruct(name, declared, bases=bases, namespace=namespace, **options)
    return cloudpickle_internals.give_number(cls, number)


def _setter(cls: type, method: str = "__setattr__") -> Callable[..., None]:
    """Return the class's `__setattr__` or `__delattr__`, passing over the program's own metaclasses."""
    owner = next(one for one in type(cls).__mro__ if method in vars(one) and not is_defined_by_program(one))
    return functools.partial(vars(owner)[method], cls)


def fill(cls: Any, attributes: dict[str, Any], removed: Iterable[str]) -> None:
    """Set and delete attributes of a class."""
    for name in removed:
        with suppress(AttributeError, TypeError):
            _setter(cls, "__delattr__")(name)
    set_attribute = _setter(cls)
    for name in sorted(attributes, key=lambda name: name == "_fields_"):  # ctypes fixes the layout at `_fields_`
        if name == "_abc_impl":
            for subclass in attributes[name]:
                abc.ABCMeta.register(cls, subclass)
        elif name == "__annotations__" and Deferred in map(type, attributes[name].values()):
            set_attribute("__annotate__", functools.partial(annotate, attributes[name]))
        elif name != "_fields_" or "_fields_" not in vars(cls) or type(cls) is type:
            set_attribute(name, attributes[name])


def order_subclasses(defined: list[type]) -> None:
    """Let `__subclasses__()` list these classes in this order. Assigning `__bases__` moves a class to the end."""
    place = {id(cls): index for index, cls in enumerate(defined)}
    for base in {base for cls in defined for base in cls.__bases__ if base is not object}:
        every: list[type] = type.__subclasses__(base)
        subclasses = [cls for cls in every if id(cls) in place]
        ordered = sorted(subclasses, key=lambda cls: place[id(cls)])
        if subclasses != ordered:
            for cls in ordered:
                with suppress(TypeError):
                    _setter(cls)("__bases__", cls.__bases__)
