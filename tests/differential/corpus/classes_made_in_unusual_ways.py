"""Classes of the script work in tasks whatever made them, and a round trip leaves the program's own unchanged."""

import abc
import collections.abc
import weakref

from pools import Pool


def make_recorder():
    calls = []

    def record(self):
        calls.append("called")
        return len(calls)

    return record, calls


class Recorder:
    record, calls = make_recorder()


class Bare:
    __slots__ = []


class Roomy(Bare):
    def __init__(self, value):
        self.value = value


class Interned:
    known = weakref.WeakValueDictionary()  # noqa: RUF012

    def __init__(self, name):
        self.known[name] = self


kept = Interned("kept")


class Facade:
    @property
    def __dict__(self):
        return {"computed": True}


class FieldsMeta(abc.ABCMeta):
    def __new__(cls, name, bases, namespace):
        fields = [key for key in namespace if key.startswith("field_")]
        namespace["fields"] = {key: namespace.pop(key) for key in fields}
        return super().__new__(cls, name, bases, namespace)


class Record(collections.abc.Sized, metaclass=FieldsMeta):
    def __len__(self):
        return len(self.fields)


Article = type(Record)("Article", (Record,), {"field_id": int, "__module__": __name__})


class NamedOnly(type):
    def __new__(cls, name):
        return super().__new__(cls, name, (), {"__module__": __name__, "symbol": name.lower()})

    def __init__(cls, name):
        pass


Gamma = NamedOnly("Gamma")


def record_there(recorder):
    return recorder.record(), recorder


def inherited_slots(roomy):
    roomy.more = hasattr(Bare(), "__dict__")
    return roomy


def weak_values():
    Interned("dropped")
    return list(Interned.known), Interned.known["kept"] is kept


def own_dictionary():
    return vars(Facade())


def abstract_caches(article):
    return len(article), article.fields, isinstance({}.values(), Article), isinstance(article, Record)


def metaclass_signature(value):
    return value.symbol, type(value) is Gamma, NamedOnly("Beta").symbol


if __name__ == "__main__":
    with Pool(1) as pool:
        count, back = pool.submit(record_there, Recorder()).result()
        print("round trip:", count, back.record(), Recorder().record(), Recorder.calls)
        print("inherited slots:", vars(pool.submit(inherited_slots, Roomy(1)).result()))
        print("weak values:", pool.submit(weak_values).result())
        print("own __dict__:", pool.submit(own_dictionary).result())
        print("abstract caches:", isinstance({}.values(), Article), pool.submit(abstract_caches, Article()).result())
        print("metaclass signature:", pool.submit(metaclass_signature, Gamma()).result())
