"""Examples for each pattern by which `replay_plan` judges the library calls at the top of a script."""

import pytest

from zcluster.tasks.shipping.setup import replay_plan

# Each row has a test as `replay_plan` applies it, names that pass, and similar names that do not.
EXAMPLES = {
    "the name of a function or method says that it configures": (
        replay_plan._CONFIGURES.fullmatch,
        "set_option setLevel add_type addHandler register register_adapter unregister_dialect config configure "
        "configure_logging install uninstall enable disable_warnings activate deactivate_all monkey_patch patch_all "
        "use use_backend pandas seed manual_seed seed_everything",
        "set settle setlocale add address patch user configuration get_option basicConfig",
    ),
    "the name of a module's function says that it configures": (
        replay_plan._CONFIGURES_MODULE.fullmatch,
        "set setup setlocale setdefaulttimeout apply rc signal stack_size pickle",
        "setp reset apply_async rc_context",
    ),
    "a method changes a container of settings": (
        replay_plan._CHANGES_CONTAINER.__contains__,
        "update append insert extend add setdefault remove set",
        "get pop clear",
    ),
    "a call is never repeated": (
        replay_plan._NEVER.match,
        "zcluster.connect logging.basicConfig warnings.resetwarnings atexit.register multiprocessing.set_start_method "
        "os.chdir gc.disable random.seed locale.setlocale asyncio.set_event_loop django.setup "
        "django.conf.settings.configure numpy.random.seed sys.setrecursionlimit sys.path.insert sys.stdout.reconfigure",
        "logging.addLevelName logging.setLoggerClass multiprocessing.reduction.register asyncio.set_event_loop_policy "
        "numpy.seterr osmnx.config sys.modules.update",
    ),
    "a call needs no warning, because its library is well known": (
        replay_plan._WELL_KNOWN.match,
        "numpy.seterr pandas.read_csv matplotlib.pyplot.figure dotenv.load_dotenv requests.head",
        "numpy numpyro.enable_x64 torch.set_num_threads",
    ),
    "a call needs no warning, because it acts at once": (
        replay_plan._ACTS.fullmatch,
        "torch.save yaml.safe_dump nltk.download wandb.login log.info log.warning uvicorn.run time.sleep cache.get",
        "save torch.load cache.get_all app.runner nltk.data.find",
    ),
    "a signal's handler also applies to tasks": (
        replay_plan._TASK_SIGNALS.search,
        "signal.signal(signal.SIGALRM,handler)",
        "signal.signal(signal.SIGINT,handler) signal.signal(signal.SIGTERM,handler)",
    ),
    "an assignment is not copied": (
        replay_plan._NOT_COPIED.match,
        "zcluster.connect logging.root.level multiprocessing.Pool os.environ sys.path sys.stdout sys.excepthook",
        "logging.raiseExceptions os.getcwd sys.dont_write_bytecode json.dumps",
    ),
    "an object holds settings": (
        replay_plan._SETTINGS_NAME.search,
        "config Config.values options settings REGISTRY rcParams",
        "client session params",
    ),
}


@pytest.mark.parametrize("meaning", EXAMPLES)
def test_a_pattern_accepts_its_examples_and_no_similar_names(meaning):
    passes, accepted, refused = EXAMPLES[meaning]
    assert [name for name in accepted.split() if not passes(name)] == []
    assert [name for name in refused.split() if passes(name)] == []
