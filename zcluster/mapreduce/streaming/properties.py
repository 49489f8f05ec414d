"""The job configuration: Hadoop's properties, as given with -D.

A property is one of four kinds: supported; harmless, because it only tunes a Hadoop cluster; the user's own, outside
Hadoop's prefixes; or refused. Scripts see the first three kinds in their environment.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final

from zcluster.errors import InvalidInput

REDUCES: Final = "mapreduce.job.reduces"
MAPS: Final = "mapreduce.job.maps"
SPLIT_MIN: Final = "mapreduce.input.fileinputformat.split.minsize"
SPLIT_MAX: Final = "mapreduce.input.fileinputformat.split.maxsize"
INPUT_FORMAT: Final = "mapred.input.format.class"
INPUT_KEY_SEPARATOR: Final = "mapreduce.input.keyvaluelinerecordreader.key.value.separator"
MAP_INPUT_SEPARATOR: Final = "stream.map.input.field.separator"
MAP_OUTPUT_SEPARATOR: Final = "stream.map.output.field.separator"
MAP_KEY_FIELDS: Final = "stream.num.map.output.key.fields"
KEY_FIELD_SEPARATOR: Final = "mapreduce.map.output.key.field.separator"
PARTITIONER: Final = "mapred.partitioner.class"
PARTITIONER_OPTIONS: Final = "mapreduce.partition.keypartitioner.options"
PARTITIONER_FIELDS: Final = "num.key.fields.for.partition"
COMPARATOR: Final = "mapreduce.job.output.key.comparator.class"
COMPARATOR_OPTIONS: Final = "mapreduce.partition.keycomparator.options"
REDUCE_INPUT_SEPARATOR: Final = "stream.reduce.input.field.separator"
REDUCE_OUTPUT_SEPARATOR: Final = "stream.reduce.output.field.separator"
REDUCE_KEY_FIELDS: Final = "stream.num.reduce.output.key.fields"
OUTPUT_FORMAT: Final = "mapred.output.format.class"
OUTPUT_SEPARATOR: Final = "mapreduce.output.textoutputformat.separator"
COMPRESS: Final = "mapreduce.output.fileoutputformat.compress"
CODEC: Final = "mapreduce.output.fileoutputformat.compress.codec"
EXIT_IS_FAILURE: Final = "stream.non.zero.exit.is.failure"
REPORTER_PREFIX: Final = "stream.stderr.reporter.prefix"

SUPPORTED: Final = {
    REDUCES: "mapred.reduce.tasks",
    MAPS: "mapred.map.tasks",
    SPLIT_MIN: "mapred.min.split.size",
    SPLIT_MAX: "mapred.max.split.size",
    INPUT_FORMAT: None,
    INPUT_KEY_SEPARATOR: "key.value.separator.in.input.line",
    MAP_INPUT_SEPARATOR: None,
    MAP_OUTPUT_SEPARATOR: None,
    MAP_KEY_FIELDS: None,
    KEY_FIELD_SEPARATOR: "map.output.key.field.separator",
    PARTITIONER: None,
    PARTITIONER_OPTIONS: "mapred.text.key.partitioner.options",
    PARTITIONER_FIELDS: None,
    COMPARATOR: "mapred.output.key.comparator.class",
    COMPARATOR_OPTIONS: "mapred.text.key.comparator.options",
    REDUCE_INPUT_SEPARATOR: None,
    REDUCE_OUTPUT_SEPARATOR: None,
    REDUCE_KEY_FIELDS: "stream.num.reduce.output.fields",  # as Hadoop's guide spells it
    OUTPUT_FORMAT: None,
    OUTPUT_SEPARATOR: "mapred.textoutputformat.separator",
    COMPRESS: "mapred.output.compress",
    CODEC: "mapred.output.compression.codec",
    EXIT_IS_FAILURE: None,
    REPORTER_PREFIX: None,
}
"""The supported properties, each with its older name."""
_OLD_NAMES: Final = SUPPORTED | {
    "mapreduce.job.id": "mapred.job.id",
    "mapreduce.job.name": "mapred.job.name",
    "mapreduce.job.local.dir": "job.local.dir",
    "mapreduce.input.fileinputformat.inputdir": "mapred.input.dir",
    "mapreduce.output.fileoutputformat.outputdir": "mapred.output.dir",
    "mapreduce.task.id": "mapred.tip.id",
    "mapreduce.task.attempt.id": "mapred.task.id",
    "mapreduce.task.ismap": "mapred.task.is.map",
    "mapreduce.task.partition": "mapred.task.partition",
    "mapreduce.map.input.file": "map.input.file",
    "mapreduce.map.input.start": "map.input.start",
    "mapreduce.map.input.length": "map.input.length",
}
_NEW_NAMES: Final = {old: new for new, old in _OLD_NAMES.items() if old}

NUMBER_MAX: Final = 2**63 - 1
"""Java's largest long, which jobs pass as the size of a split that is never reached."""

_HADOOP_PREFIXES: Final = ("mapreduce.", "mapred.", "stream.", "textinputformat.")
_ESCAPE: Final = re.compile(r"\\(?:[tn]|[0-7]{1,3}|x[0-9A-Fa-f]{2}|u[0-9A-Fa-f]{4})")
_HARMLESS: Final = re.compile(
    r"""\.( job\.(name|priority|tags|queuename|queue\.name|acl-.*|ubertask\..*|running\..*)
          | job\.counters\..* | job\.(map|reduce)\.capacity
          | memory\.mb | cpu\.vcores | java\.opts | child\.ulimit | log\.level | task\.timeout | tasks\.maximum
          | speculative(\..*)? | max\.?attempts | slowstart\..* | jvm\..* | io\.sort\..* | sort\.spill\.percent
          | shuffle\..* | map\.output\.compress.* | compress\.map\.output | compress(ion)?\.type | input\.dir\.recursive
          | (local|system|temp)\.dir | tmpdir | framework\.name | job\.tracker | create\.symlink
          | jobconf\.truncate\.limit | fileoutputcommitter\.algorithm\.version
        )$""",
    re.VERBOSE,
)


class Properties:
    """Checked properties under their current names. The methods raise InvalidInput for a value that is not allowed."""

    def __init__(self, definitions: Iterable[tuple[str, str]]) -> None:
        self.values: dict[str, str] = {}
        for given, value in definitions:
            name = _NEW_NAMES.get(given, given)
            if name.startswith(_HADOOP_PREFIXES) and name not in SUPPORTED and not _HARMLESS.search(name):
                raise InvalidInput(
                    f"the property {given} is not supported, and ignoring it might change the result; remove it, or "
                    f"if only your scripts read it, pass it as --env {_variable_name(given)}=..."
                )
            self.values[name] = value

    def warnings(self) -> list[str]:
        """Name the settings that work as in Hadoop, but hardly as they were meant."""
        needs = {
            PARTITIONER_OPTIONS: (PARTITIONER, "KeyFieldBasedPartitioner"),
            PARTITIONER_FIELDS: (PARTITIONER, "KeyFieldBasedPartitioner"),
            COMPARATOR_OPTIONS: (COMPARATOR, "KeyFieldBasedComparator"),
        }
        unchosen = [
            f"{name} has no effect without -D {chooser}={java_class}"
            for name, (chooser, java_class) in needs.items()
            if name in self.values and hadoop_class(self.values.get(chooser, "").strip()) != java_class
        ]
        return unchosen + [
            f"{name} is the text {value}, backslash included; for the character, write $'{value}' in the shell"
            for name, value in self.values.items()
            if name in SUPPORTED and name.endswith("separator") and _ESCAPE.fullmatch(value)
        ]

    def number(self, name: str, default: int, minimum: int = 0) -> int:
        value = self.values.get(name, str(default)).strip()
        if not re.fullmatch(r"[0-9]{1,19}", value) or not minimum <= int(value) <= NUMBER_MAX:
            raise InvalidInput(f"{name} must be a whole number from {minimum} to {NUMBER_MAX}, not {value!r}")
        return int(value)

    def flag(self, name: str, default: bool) -> bool:
        value = self.values.get(name, str(default)).strip()
        if value.lower() not in ("true", "false"):
            raise InvalidInput(f"{name} must be true or false, not {value!r}")
        return value.lower() == "true"

    def separator(self, name: str, *, may_be_empty: bool = False) -> bytes:
        value = self.values.get(name, "\t")
        if not value and not may_be_empty:
            raise InvalidInput(f"{name} must not be empty")
        return value.encode(errors="surrogateescape")

    def java_class(self, name: str, *supported: str) -> str:
        """Return the name of one of Hadoop's classes without its package. The first supported one is the default."""
        value = self.values.get(name, supported[0]).strip()
        if hadoop_class(value) not in supported:
            raise InvalidInput(f"the class {value} is not supported; {name} can be Hadoop's {' or '.join(supported)}")
        return hadoop_class(value)


def hadoop_class(name: str) -> str:
    """Remove the package from the name of a class, if it is one of Hadoop's."""
    return name.rpartition(".")[2] if name.startswith("org.apache.hadoop.") else name


def as_environment(properties: Mapping[str, object]) -> dict[str, str]:
    """Return the variables for these properties, under both their current and their older names."""
    return {
        _variable_name(each): str(value)
        for name, value in properties.items()
        for each in (name, _OLD_NAMES.get(name) or name)
    }


def _variable_name(name: str) -> str:
    return re.sub("[^0-9A-Za-z]", "_", name)
