"""Every private interface of torch and DeepSpeed is listed, and removing one is reported."""

import ast
import functools
import importlib
import inspect
import re
from pathlib import Path
from types import ModuleType

import pytest
import torch
from torch.utils.data import DataLoader

import ftrain
from ftrain.runtime.base.collective_kernels import OPERATORS
from ftrain.runtime.base.patching import catalog as private

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
# Of Python, NumPy, Hydra, transformers and Transformer Engine.
# The adapters' frameworks have a version check.  They deal with other packages.
NOT_TORCH = ("config", "integrations", "libraries", "megatron", "trackers")
OTHERS = """_replace _fields _asdict _exit _current_frames _getframe _value2member_map_ _missing_
    _seed_seq _typeshed _tp_info _indices _values _local _ftrain_undone _get_layout
    _make _init_group _inst _ns _encodings _optimizer _forward_module _original_module
    _init_weights _send_bytes _abc_ _name_ _abc_impl _reset_state _resolvers _is_hf_initialized
    _ftrain_samples _ftrain_timer _member_map_ _get_root _get_full_key _start_method
    _fp8_metas _scales _ftrain_replaced _atomic_save _attn_implementation _py_warnings _value_
    _asyncio _io"""
OPTIONAL = (
    *("_load_from_bytes", "_typed_storage"),  # only for a warning about FP8 state
    "_optimizer_",  # begins the names of state_dict hooks, which may be absent
    "_legacy_save",  # only to repeat a save that finds the disk full
    "_fsdp_param_groups",  # older versions have one group for a module
    "_opt_called",  # only left out of a comparison
    "_timeout",  # of a backend's options; without it, a decision waits as long as by default
    "_dump_nccl_trace_json",  # without it, ProcessGroupNCCL's collectives are all recorded
    *("_set_storage_data_ptr_access_error_msg", "_clear_storage_data_ptr_access_error_msg"),
)
ALL = [
    pytest.param(
        feature,
        interface,
        id=interface,
        marks=[pytest.mark.slow] if feature.package == "deepspeed" else [],  # slow to import
    )
    for feature in private.FEATURES
    for interface in feature.interfaces
]


@pytest.fixture(autouse=True)
def check_anew():
    private.missing.cache_clear()
    yield
    private.missing.cache_clear()


class Without:
    """Stands in for an object whose attribute can't be deleted."""

    def __init__(self, real, names):
        self._real, self._names = real, names

    def __getattr__(self, name):
        if name != self._names[0]:
            return getattr(self._real, name)
        if len(self._names) == 1:
            raise AttributeError(name)
        return Without(getattr(self._real, name), self._names[1:])


def remove(interface, patch):
    """Change the library as a release would that no longer has the interface."""
    module, _, rest = interface.partition(":")
    path, _, renamed = rest.partition("#")
    owner, names = importlib.import_module(module), path.split(".") if path else []
    if renamed:
        rename(functools.reduce(getattr, names, owner), renamed, patch)
    elif len(names) == 1:
        patch.delattr(owner, path)
    else:
        patch.setattr(owner, names[0], Without(getattr(owner, names[0]), names[1:]))


def rename(owner, name, patch):
    def renamed(values):
        return tuple("_renamed" if isinstance(v, str) and v == name else v for v in values)

    if isinstance(owner, ModuleType):
        for key, value in list(vars(owner).items()):
            if isinstance(value, str) and value == name:
                patch.setattr(owner, key, "_renamed")
        return
    for method in (method for base in owner.__mro__ for method in vars(base).values()):
        if inspect.isfunction(method) and inspect.isfunction(method := inspect.unwrap(method)):
            code = method.__code__
            if name in code.co_names or name in code.co_consts:
                changes = {"co_names": renamed(code.co_names), "co_consts": renamed(code.co_consts)}
                patch.setattr(method, "__code__", code.replace(**changes))


@pytest.mark.filterwarnings("ignore")  # of DeepSpeed's import
@pytest.mark.parametrize(("feature", "interface"), ALL)
def test_a_removed_interface_is_named_with_its_feature_and_the_version(feature, interface):
    importlib.import_module(interface.partition(":")[0])
    assert private.missing(feature) == ()
    private.missing.cache_clear()
    said = []
    with pytest.MonkeyPatch.context() as patch:
        remove(interface, patch)
        try:
            private.check([feature], said.append)
        except ftrain.UsageError as error:
            said.append(f"error: {error}")
    (text,) = said
    assert text.startswith("error: ") == (not feature.without)
    assert f"{feature.package} {importlib.import_module(feature.package).__version__} " in text
    assert feature.name in text
    assert re.split("[:.#]", interface)[-1] in text


def private_names(tree):
    """The names with one leading underscore that the code uses, and those that it defines."""
    used, defined = set(), set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            own = isinstance(node.value, ast.Name) and node.value.id in ("self", "cls")
            (defined if own else used).add(node.attr)
        elif isinstance(node, ast.ImportFrom) and not node.module.startswith("ftrain"):
            used.update(node.module.split("."), (alias.name for alias in node.names))
        elif isinstance(node, ast.FunctionDef):
            defined.add(node.name)
        elif (
            isinstance(node, ast.Name)
            and isinstance(node.ctx, ast.Store)
            and node.id[1:2].isupper()
        ):
            defined.add(node.id)  # as a TypeVar, whose name is also a string
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            used.add(node.value.removesuffix("."))
    return {name for name in used if re.fullmatch("_[a-z]\\w+|_[A-Z][a-z]\\w+", name)}, defined


def test_every_private_name_in_the_source_is_listed():
    listed = {name for f in private.FEATURES for i in f.interfaces for name in re.split("[:.#]", i)}
    assert {one.name for one in OPERATORS} <= listed
    unlisted = {}
    for path in (*ROOT.glob("runtime/**/*.py"), *ROOT.glob("checkpoint/**/*.py")):
        if path.parent.name not in NOT_TORCH and path.stem != "catalog":
            used, defined = private_names(ast.parse(path.read_text()))
            unlisted |= dict.fromkeys(used - defined, path.name)
            listed |= defined
    listed |= {*OTHERS.split(), *OPTIONAL}
    assert {name: path for name, path in unlisted.items() if name not in listed} == {}


def session_arguments(tmp_path):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    return {
        "model": model,
        "optimizer": torch.optim.Adam(model.parameters()),
        "config": {"launch": {"run_dir": str(tmp_path / "run")}},
        "total_steps": 2,
    }


def test_a_session_is_refused_before_it_writes_and_only_for_what_it_uses(tmp_path, monkeypatch):
    arguments = session_arguments(tmp_path)
    monkeypatch.delattr(torch.utils.data._utils.worker, "_generate_state")
    with pytest.raises(
        ftrain.UsageError, match=r"no torch.*_generate_state.*resuming a DataLoader"
    ):
        ftrain.Session(data=DataLoader(range(4)), **arguments)
    assert not (tmp_path / "run").exists()
    assert [step for step, _ in ftrain.Session(**arguments).steps()] == [0, 1]


def test_each_feature_is_checked_somewhere():
    source = "".join(
        path.read_text()
        for folder in ("runtime", "launch")
        for path in (ROOT / folder).rglob("*.py")
    )
    checked = " ".join(re.findall(r"(?:yield .*private\.|check\(\[).*", source))
    names = [n for n, one in vars(private).items() if one in private.FEATURES and one.interfaces]
    assert [name for name in names if not re.search(rf"\b{name}\b", checked)] == []
