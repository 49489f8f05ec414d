"""Choose the statements at the top of the script that set libraries up, so that runners can repeat them (`replay`).

    import pillow_avif                          an import, for its side effects
    matplotlib.use("Agg")                       a library call whose name says that it configures
    sqlite3.register_adapter(Point, adapt)
    shutil.rmtree("output")                     not repeated, like every other statement

A library may keep such state anywhere, even in C, so it cannot be copied. A spawned child gets it by running the whole
top of the script again. A runner gets the script cut down to these statements; calls of the program's own functions are
followed, and those functions are cut down in the same way. Each library call has one of four fates:

    repeated    its name says that it configures
    traced      its bytecode shows which data of the library it changes; `module_state` sends that data
    ignored     it acts at once, concerns only the program's process, or is covered by `settings` or `environment`
    reported    none of these, and tasks may use the library: the user gets a warning

Limit: a repeated statement sees the script's globals as they are at the submit, not as they were when it first ran.
"""

from __future__ import annotations
import __future__

import ast
import contextvars
import copy
import marshal
import opcode
import re
import sys
import types
from collections import Counter
from collections.abc import Iterator
from operator import attrgetter
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.definitions import MAIN, GlobalName
from zcluster.tasks.shipping.globals.variables import LIGHT_ITEMS_MAX, is_light
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.modules import globals_of, goes_by_value, module_name, original_name
from zcluster.tasks.shipping.pickling.value_types import ABSENT, CONTAINERS, PLAIN, is_frozen, is_plain_instance
from zcluster.tasks.shipping.setup.module_state import SlotPath, is_defined_by_script, value_at
from zcluster.tasks.shipping.setup.own_modules import OwnModule
from zcluster.tasks.shipping.setup.replay import HELPERS, Step

DEPTH_MAX: Final = 3
_CONFIGURES: Final = re.compile(
    r"(set|add)(_\w+|[A-Z]\w*)|(un)?register\w*|config(ure\w*)?|(un)?install\w*|(en|dis)able\w*|(de)?activate\w*"
    r"|(?!patch$)\w*patch\w*|use(_\w+)?|pandas|(manual_)?seed\w*"
)
"""Names of functions and methods that configure their library."""
_CONFIGURES_MODULE: Final = re.compile(r"set(?!p$)\w*|apply|rc|signal|stack_size|pickle")
"""Further such names, which count only for a function of a module."""
_CHANGES_CONTAINER: Final = frozenset(("update", "append", "insert", "extend", "add", "setdefault", "remove", "set"))
_NEVER: Final = re.compile(
    r"(zcluster|logging(?!\.(addLevelName|setLoggerClass))|warnings|atexit|multiprocessing(?!\.reduction)|concurrent|os|posix|gc|random"
    r"|faulthandler|tracemalloc|gevent|eventlet|setuptools|setproctitle|coverage|threadpoolctl|joblib|locale|decimal"
    r"|asyncio\.set_event_loop$|django\.(setup|conf\.settings\.configure)|numpy\.random"
    r"|sys\.(set\w+|path|argv|std\w+|__std\w+|\w+hook))(\.|$)"
)
"""Calls that concern only the program's process, or that `environment` or `settings` pass on."""
_STORES: Final = frozenset(opcode.opmap[name] for name in ("STORE_SUBSCR", "STORE_ATTR"))
_ACTS: Final = re.compile(
    r"(numpy|pandas|scipy|sklearn|matplotlib|seaborn|dotenv|rich|tqdm|click|typer|colorama|requests|httpx|loguru)\..*"
    r"|.*\.(\w*(save|write|dump|print|show|plot|download|upload|send|log|check|assert)\w*"
    r"|debug|info|warn(ing)?|error|echo|run|main|sleep|close|get|put|post|patch|delete|remove|mkdir|makedirs)"
)
"""Calls that need no warning, because they act at once or `settings` covers their library."""
_TASK_SIGNALS: Final = re.compile(r"SIG(ALRM|VTALRM|PROF|PIPE|XCPU|FPE|HUP|QUIT|USR1|USR2)")
_PROGRESS_FLAG: Final = re.compile(r"init|start|load|done|ready|setup|install|register", re.IGNORECASE)
"""Names of globals that may record that some work has been done."""

_PLAIN_ITERATORS: Final = ("items", "values", "keys", "zip", "enumerate", "split", "range", "sorted")
_BLOCKS: Final = ("body", "orelse", "finalbody")
_NOT_COPIED: Final = re.compile(
    r"(zcluster|logging\.root|multiprocessing|concurrent|os\.environ|sys\.(path|argv|modules|std\w+|\w+hook))(\.|$)"
)


class ModuleAttribute(NamedTuple):
    """An attribute of an imported module."""

    module: str
    path: SlotPath

    @property
    def dotted(self) -> str:
        return ".".join(map(str, (self.module, *self.path)))

    @property
    def value(self) -> Any:
        return value_at(sys.modules.get(self.module), self.path)


class Resolver:
    """Resolves the names in a script or a function to imported modules.

    Attributes:
        varying: the names whose values at the submit are of no use: local variables, and globals that a loop assigns.
        constants: in a function or a loop, the globals that its module assigns only once, to a plain value.
    """

    def __init__(self, namespace: dict[str, Any], nodes: list[ast.AST], local_names: frozenset[str] = frozenset()):
        self.namespace = namespace
        self.local_names = self.varying = local_names
        self.constants: set[str] = set()
        self._imported: dict[str, ModuleAttribute] = {}
        for node in nodes:
            if isinstance(node, ast.Import):
                for alias in node.names:
                    module = alias.name if alias.asname else alias.name.partition(".")[0]
                    self._imported[alias.asname or module] = ModuleAttribute(module, ())
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                self._imported.update(
                    {one.asname or one.name: ModuleAttribute(node.module, (one.name,)) for one in node.names}
                )

    def resolve(self, path: script.DottedName) -> ModuleAttribute | None:
        """Return what a dotted name refers to, from the last module on its way; None if it starts at no import."""
        if not path or (path[0] in self.local_names and path[0] not in self._imported):
            return None
        target, value = self._imported.get(path[0]), self.namespace.get(path[0], ABSENT)
        if type(value) is types.ModuleType and path[0] not in self.local_names:
            target = ModuleAttribute(value.__name__, ())
        elif target is None and value is not ABSENT and (name := original_name(value)) is not None:
            target = ModuleAttribute(name.module, tuple(name.variable.split(".")))
        if target is None or goes_by_value(target.module):
            return None
        module, steps = target.module, (*target.path, *path[1:])
        while len(steps) > 1 and isinstance(inner := value_at(sys.modules[module], steps[:1]), types.ModuleType):
            if sys.modules.get(inner.__name__) is not inner:
                break
            module, steps = inner.__name__, steps[1:]
        return ModuleAttribute(module, steps)


class Plan:
    """The set-up in those statements of the script that have run.

    Args:
        own: the program's own modules.
        seeds: seeding a random generator counts as set-up.

    Attributes:
        steps: the imports and statements to repeat.
        assigned: the attributes of modules that the script assigns, or that a traced call changes.
        setup: the modules that the top of the script changes.
        seeds_numpy: the script seeds `numpy.random`.
        unknown: the calls to report.
    """

    def __init__(self, own: dict[str, OwnModule], seeds: bool) -> None:
        self.steps: list[Step] = []
        self.assigned: dict[str, set[SlotPath]] = {}
        self.setup: set[str] = set()
        self.seeds_numpy = False
        self.unknown: list[Step] = []
        self._noted = 0  # the number of assignments noted
        self._own, self._script = own, script.current()
        self._seeds = seeds and self._script.guarded  # without a guard there is no spawned child to agree with
        self._helpers: list[tuple[str, bytes]] = []
        resolver = Resolver(vars(sys.modules["__main__"]), self._script.imports)
        for path in self._script.assigned:
            self._note_assignment(resolver.resolve(path), setup=False)
        line = self._script.current_line()
        for statement in self._script.body:
            if statement.lineno < line and not script.is_guard(statement):
                self._add_imports(statement)
                if (statement.end_lineno or 0) < line:
                    self._add_statement(statement, resolver)

    def _add_imports(self, statement: ast.stmt) -> None:
        for node in script.unguarded([statement]):
            names: list[str] = []
            if isinstance(node, ast.Import):
                names = [alias.name for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                package = str(vars(sys.modules["__main__"]).get("__package__")).rsplit(".", max(node.level - 1, 0))[0]
                module = ".".join(filter(None, [package if node.level else "", node.module]))
                names = [module, *(f"{module}.{alias.name}" for alias in node.names)]
            elif isinstance(node, ast.Call):
                names = self._dynamic_imports(node)
            wanted = is_worth_importing if not isinstance(node, ast.Import) else _is_library_or_submodule
            self.steps += [Step(statement.lineno, name) for name in names if wanted(name)]

    def _dynamic_imports(self, call: ast.Call) -> list[str]:
        """Return all own modules if the call imports by a computed name, as a loop over plug-ins does."""
        path = script.path_of(call.func)
        function = value_at(sys.modules["__main__"], path) if path else None
        names = set(path[-1:])
        if type(function) is types.FunctionType and self._definition(function) is not None:
            names |= analyze(function.__code__).names
        return [] if names.isdisjoint(("import_module", "__import__", "exec_module")) else list(self._own)

    def _add_statement(self, statement: ast.stmt, resolver: Resolver) -> None:
        self._helpers = []
        kept = self._cut([statement], resolver, 0)
        if kept:
            code = self._compile(kept, self._script.file)
            main_code = [code, *(marshal.loads(data) for module, data in self._helpers if module == MAIN)]
            reads = {GlobalName(MAIN, name): None for one in main_code for name in analyze(one).reads}
            reads.pop(GlobalName(MAIN, HELPERS), None)
            text = ast.unparse(statement).partition("\n")[0]
            self.steps.append(Step(statement.lineno, text, marshal.dumps(code), tuple(self._helpers), tuple(reads)))

    def _compile(self, statements: list[ast.stmt], file: str) -> Any:
        lazy = vars(sys.modules["__main__"]).get("annotations") is __future__.annotations
        tree = ast.fix_missing_locations(ast.Module(statements, []))
        return script.compile_quietly(tree, file, __future__.annotations.compiler_flag if lazy else 0)

    # -- cutting statements down ----------------------------------------------------------------------------------
    def _cut(self, statements: list[ast.stmt], resolver: Resolver, depth: int) -> list[ast.stmt]:
        """Return the set-up among the statements; in a function or a loop, with the statements that it depends on."""
        parts = [self._cut_statement(statement, resolver, depth) for statement in reversed(statements)]
        if not any(parts):
            return []
        kept: list[ast.stmt] = []
        for statement, part in zip(reversed(statements), parts, strict=True):
            if isinstance(statement, ast.Return):
                part = [ast.copy_location(ast.Return(None), statement)]
            elif not part and (depth or resolver.varying) and _is_needed_by(statement, kept, resolver):
                part = [statement]
            kept[:0] = part
        return kept

    def _cut_statement(self, statement: ast.stmt, resolver: Resolver, depth: int) -> list[ast.stmt]:
        if isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call):
            call = self._cut_call(statement.value, resolver, depth)
            return [] if call is None else [ast.copy_location(ast.Expr(call), statement)]
        if isinstance(statement, ast.Assign | ast.AugAssign | ast.Delete):
            targets = [statement.target] if isinstance(statement, ast.AugAssign) else statement.targets
            for path in script.assigned_paths(targets):
                self._note_assignment(resolver.resolve(path), setup=True)
            return [statement] if all(self._sets_library_item(target, resolver) for target in targets) else []
        if isinstance(statement, ast.FunctionDef | ast.ClassDef):
            return self._cut_decorated(statement, resolver, depth)
        if script.is_guard(statement):
            return []
        if _is_plain_block(statement):
            return self._cut_block(statement, resolver, depth)
        if self._script.guarded:
            self._report_calls_in(statement, resolver)
        return []

    def _report_calls_in(self, statement: ast.stmt, resolver: Resolver) -> None:
        """Trace or report the library calls in a block whose head cannot be run again, such as `with open(...)`."""
        for node in script.unguarded([statement]):
            if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
                target = resolver.resolve(script.path_of(node.value.func))
                if target is None or not target.path or target.module in self._own or target.value is ABSENT:
                    continue
                if self._configures(target, node.value):
                    self._trace_or_report(target, node.value)

    def _cut_block(self, statement: ast.stmt, resolver: Resolver, depth: int) -> list[ast.stmt]:
        """Return a compound statement with only the set-up left in its blocks."""
        block: Any = copy.copy(statement)
        if isinstance(block, ast.For) and not depth:
            resolver = copy.copy(resolver)
            resolver.varying |= set(_stored_names([block]))
            resolver.constants = _constants(self._script.body, resolver.namespace)
        parts = {name: self._cut(getattr(block, name), resolver, depth) for name in _BLOCKS if hasattr(block, name)}
        handlers = [
            ast.ExceptHandler(one.type, one.name, self._cut(one.body, resolver, depth))
            for one in getattr(block, "handlers", ())
        ]
        if not any(parts.values()) and not any(handler.body for handler in handlers):
            return []
        if isinstance(block, ast.If) and depth and _tests_progress(block, resolver):
            return parts["body"] or parts["orelse"]
        if isinstance(block, ast.Try):
            imports = [one for one in block.body if isinstance(one, ast.Import | ast.ImportFrom)]  # they may fail
            parts["body"] = sorted(dict.fromkeys([*imports, *parts["body"]]), key=attrgetter("lineno"))
            parts["finalbody"] = parts["finalbody"] or [ast.Pass()]
            block.handlers = [ast.ExceptHandler(one.type, one.name, one.body or [ast.Pass()]) for one in handlers]
        vars(block).update(parts, body=parts["body"] or [ast.Pass()])
        return [block]

    def _cut_decorated(
        self, statement: ast.FunctionDef | ast.ClassDef, resolver: Resolver, depth: int
    ) -> list[ast.stmt]:
        """Return statements that repeat the `register` decorators of a definition."""
        kept: list[ast.stmt] = []
        for decorator in statement.decorator_list:
            target = resolver.resolve(script.path_of(decorator.func if isinstance(decorator, ast.Call) else decorator))
            if target is None or not target.path:
                continue
            if self._definition(target.value) is not None:
                self.setup.add(target.module)
            elif str(target.path[-1]).startswith("register") and not _NEVER.match(target.dotted):
                if isinstance(statement, ast.FunctionDef) and (statement.name == "_" or depth):
                    definition = copy.copy(statement)
                    definition.decorator_list = [decorator]
                    kept.append(definition)
                elif not depth:
                    call = ast.Call(decorator, [ast.Name(statement.name, ast.Load())], [])
                    kept.append(ast.copy_location(ast.Expr(call), statement))
            else:
                self._note_library_changes(target)
        return kept

    def _cut_call(self, call: ast.Call, resolver: Resolver, depth: int) -> ast.Call | None:
        """Return the call to repeat in place of this one, or None."""
        path = script.path_of(call.func)
        for assigned in script.assigned_paths([call]):
            self._note_assignment(resolver.resolve(assigned), setup=True)
        if not path:  # `gettext.translation(...).install()`, `mock.patch(...).start()`
            inner = call.func.value if isinstance(call.func, ast.Attribute) else None
            target = resolver.resolve(script.path_of(inner.func)) if isinstance(inner, ast.Call) else None
            method = getattr(call.func, "attr", "")
            wanted = target is not None and (method == "install" or (method == "start" and "patch" in target.path))
            return call if wanted else None
        target = resolver.resolve(path)
        function = resolver.namespace.get(path[0]) if target is None and len(path) == 1 else target and target.value
        if self._definition(function) is not None:
            return self._follow(call, function, depth)
        if target is None or not target.path or function is ABSENT:
            return None
        return call if self._configures(target, call) else None

    def _configures(self, target: ModuleAttribute, call: ast.Call) -> bool:
        """Return whether to repeat a library call. If not, trace or report it."""
        name, owner = str(target.path[-1]), ModuleAttribute(target.module, target.path[:-1]).value
        if "seed" in name:
            self.seeds_numpy |= self._seeds and target.module.startswith("numpy.random")
            return self._seeds and not _NEVER.match(target.dotted) and bool(_CONFIGURES.fullmatch(name))
        # `environment` sends the other filters.
        if target.module == "warnings" and name in ("simplefilter", "filterwarnings"):
            names = [node.id for node in ast.walk(call) if isinstance(node, ast.Name)]
            return any(is_defined_by_script(globals_of(MAIN).get(one)) for one in names)
        if _NEVER.match(target.dotted) or (name == "signal" and not _TASK_SIGNALS.search(ast.unparse(call))):
            return False
        if target.module in self._own:
            self.setup.add(target.module)
            if type(owner) in CONTAINERS or self._definition(getattr(target.value, "__func__", 0)):
                return False  # `module_state` sends the effect
        # A method of any other object may be a request to a server, as in `client.set_name(...)`.
        is_registry = isinstance(owner, types.ModuleType | types.FunctionType | type) or _is_settings(target, owner)
        if is_registry and _CONFIGURES.fullmatch(name):
            return True
        if len(target.path) == 1 and _CONFIGURES_MODULE.fullmatch(name):
            return True
        if name in _CHANGES_CONTAINER and _is_settings(target, owner):
            return True
        self._trace_or_report(target, call)
        return False

    def _trace_or_report(self, target: ModuleAttribute, call: ast.Call) -> None:
        noted = self._noted
        self._note_library_changes(target)
        if noted == self._noted and self._script.guarded and self._may_matter(target, call):
            self.unknown.append(Step(call.lineno, ast.unparse(call)))

    def _may_matter(self, target: ModuleAttribute, call: ast.Call) -> bool:
        """Return whether a call may have changed a library that the script's functions or its own modules use."""
        if target.module in self._own or not is_worth_importing(target.module) or _ACTS.fullmatch(target.dotted):
            return False
        main = vars(sys.modules["__main__"])
        used = [main[name] for name in self._script.names & main.keys()]
        used += [value for own in self._own.values() for value in vars(own.module).copy().values()]
        package = target.module.partition(".")[0]
        return script.path_of(call.func)[0] in self._script.names or package in map(_package_of, used)

    def _note_library_changes(self, target: ModuleAttribute) -> None:
        """Note what a call that is not repeated may have changed in its library."""
        function = target.value
        self._note_written_globals(function)
        is_library = target.module not in self._own and is_worth_importing(target.module)
        if is_library and type(function) in (types.MethodType, classmethod) and _changes_objects(function.__func__):
            self._note_content(ModuleAttribute(target.module, target.path[:-1]))

    def _note_written_globals(self, function: Any, depth: int = 0) -> None:
        """Note the globals of its module that a library function assigns, or whose objects it changes."""
        function = function.__func__ if type(function) in (types.MethodType, classmethod, staticmethod) else function
        if type(function) is not types.FunctionType:
            return
        module, code = module_name(function.__globals__), analyze(function.__code__)
        if module in self._own or module.startswith("=") or module.partition(".")[0] in sys.stdlib_module_names:
            return
        changes = _changes_objects(function)
        for name in code.reads:
            value = function.__globals__.get(name, ABSENT)
            if name in code.stores and not _PROGRESS_FLAG.search(name) and is_light(value, plain=True):
                self._note_assignment(ModuleAttribute(module, (name,)), setup=False)
            elif changes:
                self._note_content(ModuleAttribute(module, (name,)))
            if depth < 1:
                self._note_written_globals(value, depth + 1)

    def _note_content(self, target: ModuleAttribute) -> None:
        """Note a small registry or a plain object of a library, or the registries in one of its classes."""
        value = target.value
        if type(value) in CONTAINERS:
            if len(value) <= LIGHT_ITEMS_MAX and "cache" not in target.dotted.lower():
                self._note_assignment(target, setup=False)
        elif type(value) is type:
            for name, attribute in vars(value).items():
                if name[:2] != "__" and type(attribute) in CONTAINERS:
                    self._note_content(ModuleAttribute(target.module, (*target.path, name)))
        elif not is_frozen(value) and is_plain_instance(value):
            parts = [part for one in vars(value).values() for part in _entries(one)]
            if len(parts) <= LIGHT_ITEMS_MAX and all(is_frozen(part) or is_light(part, plain=True) for part in parts):
                self._note_assignment(ModuleAttribute(target.module, (*target.path, "__dict__")), setup=False)

    def _sets_library_item(self, node: ast.expr, resolver: Resolver) -> bool:
        """Return whether an assignment's target is an item of a library's settings, as in `rcParams["x"] = 1`."""
        while isinstance(node, ast.Subscript | ast.Attribute) and not script.path_of(node.value):
            node = node.value
        target = resolver.resolve(script.path_of(node.value)) if isinstance(node, ast.Subscript) else None
        if target is not None and target.module in self._own:
            self.setup.add(target.module)
            return type(target.value) not in CONTAINERS and isinstance(target.value, dict)
        if target is None or _NEVER.match(target.dotted):
            return False
        return _is_settings(ModuleAttribute(target.module, (*target.path, "")), target.value)

    def _note_assignment(self, target: ModuleAttribute | None, setup: bool) -> None:
        if target is not None and target.path and is_copied(target.dotted):
            self._noted += 1
            self.assigned.setdefault(target.module, set()).add(target.path)
            if setup:
                self.setup.add(target.module)

    # -- the program's own functions ------------------------------------------------------------------------------
    def _definition(self, function: Any) -> ast.FunctionDef | None:
        """Return the source of a function of the script or of an own module."""
        if type(function) is not types.FunctionType:
            return None
        module, code = module_name(function.__globals__), function.__code__
        line = code.co_firstlineno
        for statement in self._source_of(module):
            for node in ast.walk(statement) if line in _span(statement) else ():
                if isinstance(node, ast.FunctionDef) and node.name == code.co_name and line in _span(node):
                    return node
        return None

    def _source_of(self, module: str) -> list[ast.stmt]:
        """Return the statements of the script or of an own module; none for any other module."""
        if module == MAIN:
            return self._script.body
        return self._own[module].tree.body if module in self._own else []

    def _follow(self, call: ast.Call, function: Any, depth: int) -> ast.Call | None:
        """Cut an own function down to its set-up. Return a call of that version, or None if nothing is left."""
        module, definition = module_name(function.__globals__), self._definition(function)
        if module != MAIN:
            self.setup.add(module)
        if definition is None or depth >= DEPTH_MAX or function.__closure__:
            return None
        code = function.__code__
        nodes = [*(self._script.imports if module == MAIN else ()), *ast.walk(definition)]
        resolver = Resolver(function.__globals__, nodes, frozenset(code.co_varnames + code.co_cellvars))
        resolver.constants = _constants(self._source_of(module), function.__globals__)
        if module == MAIN:
            self._add_imports(ast.copy_location(ast.If(ast.Constant(True), definition.body, []), call))
        body = self._cut(definition.body, resolver, depth + 1)
        if not body:
            return None
        helper = copy.copy(definition)
        helper.args = copy.deepcopy(definition.args)
        for argument in ast.walk(helper.args):
            if isinstance(argument, ast.arg):
                argument.annotation = None
        helper.args.kwonlyargs.append(ast.arg(HELPERS))
        helper.args.kw_defaults.append(None)
        helper.body, helper.decorator_list, helper.returns = body, [], None
        self._helpers.append((module, marshal.dumps(self._compile([helper], code.co_filename))))
        table = ast.Name(HELPERS, ast.Load())
        chosen = ast.Subscript(table, ast.Constant(len(self._helpers) - 1), ast.Load())
        return ast.copy_location(ast.Call(chosen, call.args, [*call.keywords, ast.keyword(HELPERS, table)]), call)


def is_copied(*path: str) -> bool:
    """Return whether an assignment to this attribute of a module applies to the runners, too."""
    return not _NOT_COPIED.match(".".join(path))


def _package_of(value: Any) -> str:
    if type(value) is types.ModuleType:
        return value.__name__.partition(".")[0]
    named = value if type(value) is types.FunctionType or issubclass(type(value), type) else type(value)
    return str(named.__module__).partition(".")[0]


def _is_settings(target: ModuleAttribute, owner: Any) -> bool:
    """Return whether an object holds its data in this process, judging by its type or its name."""
    named = re.search(r"config|option|setting|registry|rcParams", ".".join(map(str, target.path[:-1])), re.IGNORECASE)
    return isinstance(owner, dict | list | set | contextvars.ContextVar) or named is not None


def _changes_objects(function: Any) -> bool:
    """Return whether the function's own code stores an item or an attribute, or calls a method like `append`."""
    if type(function) is not types.FunctionType:
        return False
    code = function.__code__
    return not _STORES.isdisjoint(code.co_code[::2]) or not {"setattr", *_CHANGES_CONTAINER}.isdisjoint(code.co_names)


def _entries(value: Any) -> list[Any]:
    return list(value.values() if type(value) is dict else value if type(value) in (list, set) else [value])


def _span(statement: Any) -> range:
    first = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ())))
    return range(first, statement.end_lineno + 1)


def is_worth_importing(name: str) -> bool:
    """Return whether the module is a library or an own module whose import may have effects that tasks need."""
    package = name.partition(".")[0]
    is_tool = package in ("zcluster", "pytest", "_pytest")
    return package not in sys.stdlib_module_names and not is_tool and not goes_by_value(name)


def _is_library_or_submodule(name: str) -> bool:
    """Also accept `import xml.dom.minidom`: it adds an attribute to its package, which tasks may reach."""
    package, dot, _ = name.partition(".")
    return is_worth_importing(name) or (bool(dot) and package in sys.stdlib_module_names and name in sys.modules)


def _is_plain_block(statement: ast.stmt) -> bool:
    """Return whether the head of a compound statement is cheap and harmless to run again."""
    if isinstance(statement, ast.For):
        calls = [node.func for node in ast.walk(statement.iter) if isinstance(node, ast.Call)]
        return all(getattr(call, "attr", getattr(call, "id", "")) in _PLAIN_ITERATORS for call in calls)
    if isinstance(statement, ast.With):
        heads = [script.path_of(getattr(item.context_expr, "func", item))[-1:] for item in statement.items]
        return all(head == ("suppress",) for head in heads)
    return isinstance(statement, ast.If | ast.Try)


def _stored_names(statements: list[ast.stmt]) -> Iterator[str]:
    nodes = (node for statement in statements for node in ast.walk(statement))
    return (node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))


def _constants(statements: list[ast.stmt], namespace: dict[str, Any]) -> set[str]:
    """Return the plain globals that these statements assign at most once. They cannot record progress."""
    stores = Counter(_stored_names(statements))
    return {name for name, value in namespace.copy().items() if type(value) in PLAIN and stores[name] <= 1}


def _tests_progress(statement: ast.If, resolver: Resolver) -> bool:
    """Return whether the test is like `if not configured:`. A runner has the program's value, which says "done"."""
    names = [node.id for node in ast.walk(statement.test) if isinstance(node, ast.Name)]
    return any(
        name not in resolver.varying | resolver.constants and _PROGRESS_FLAG.search(name.replace("configured", "done"))
        for name in names
    )


def _is_needed_by(statement: ast.stmt, later: list[ast.stmt], resolver: Resolver) -> bool:
    """Return whether a statement binds a varying name that later ones read, or decides whether they run."""
    if isinstance(statement, ast.Break | ast.Continue):
        return True
    if isinstance(statement, ast.If):
        jumps = (ast.Return, ast.Break, ast.Continue) if later else (ast.Break,)
        if any(isinstance(one, jumps) for one in (*statement.body, *statement.orelse)):
            return not _tests_progress(statement, resolver)
    read = {node.id for one in later for node in ast.walk(one) if isinstance(node, ast.Name)} & resolver.varying
    for node in script.unguarded([statement]):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id in read:
            return True
        if isinstance(node, ast.alias) and (node.asname or node.name.partition(".")[0]) in read:
            return True
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and node.name in read:
            return True
    return False
