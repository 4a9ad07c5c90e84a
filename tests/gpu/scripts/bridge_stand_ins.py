"""Lets Megatron-Bridge's training code be imported without the packages that can't run here.

Bridge gets empty classes for what it imports from those outside a ``try``.  Nothing enters
``sys.modules``, so Megatron-Core still knows that Transformer Engine is absent.
"""

import builtins
import dis
import importlib
import importlib.util
import sys
from types import ModuleType

import megatron_stand_ins

ABSENT = {"transformer_engine", "modelopt", "diffusers", "fla", "torchvision", "webdataset", "PIL"}
# Every job calls these.  They do nothing unless ModelOpt has converted the model.
NO_EFFECT = {
    "get_tensor_shapes_adjust_fn_for_distillation",
    *("save_sharded_modelopt_state", "save_modelopt_state", "restore_modelopt_state"),
}
_import = builtins.__import__


class Absent(type):
    def __getattr__(cls, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return (lambda *_, **__: None) if name in NO_EFFECT else Absent(name, (), {})


def _is_in_try(frame):
    blocks = dis.Bytecode(frame.f_code).exception_entries
    return any(one.start <= frame.f_lasti < one.end for one in blocks)


def _import_or_stand_in(name, globals=None, locals=None, fromlist=(), level=0):
    is_absent = not level and name.partition(".")[0] in ABSENT
    by_bridge = is_absent and (globals or {}).get("__name__", "").startswith("megatron.bridge")
    if by_bridge and not _is_in_try(sys._getframe(1)):
        return Absent(name, (), {})
    return _import(name, globals, locals, fromlist, level)


megatron_stand_ins.install()
builtins.__import__ = _import_or_stand_in

# These packages' __init__ import all models, which subclass Transformer Engine's layers.
(_root,) = importlib.util.find_spec("megatron.bridge").submodule_search_locations
for _name in ("", ".models", ".recipes"):
    _package = sys.modules[f"megatron.bridge{_name}"] = ModuleType(f"megatron.bridge{_name}")
    _package.__path__ = [_root + _name.replace(".", "/")]
for _module, _name, _into in (
    ("package_info", "__version__", ""),
    ("models.conversion", "AutoBridge", ""),
    ("models.gpt_provider", "GPTModelProvider", ".models"),
    ("models.t5_provider", "T5ModelProvider", ".models"),
):
    _value = getattr(importlib.import_module(f"megatron.bridge.{_module}"), _name)
    setattr(sys.modules[f"megatron.bridge{_into}"], _name, _value)
# Megatron-Core has mocks in place of the layers, which Bridge takes for the real ones.
importlib.import_module("megatron.bridge.peft.utils").HAVE_TE = False
