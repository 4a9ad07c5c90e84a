"""Takes the job from torchrun and DeepSpeed at the point where they would start their workers.

By then they have parsed their options and built the environment, and so has whatever called them:
Accelerate, Fabric, TRL and torchtune end in torchrun's ``run``.
"""

from __future__ import annotations

import base64
import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from importlib import import_module
from typing import Any

from ftrain.comms.environment import current_environment, variable
from ftrain.configs.parser.option_values import count_ranks
from ftrain.launch.command.handover import hand_over, refuse
from ftrain.launch.common.processes.command_channel import LOCAL_RANK, FoundJob
from ftrain.runtime.base.patching.patches import Patches

_Call = Callable[..., Any]
_PROGRAM = ("training_script", "training_script_args")
_RENDEZVOUS = ("master_addr", "master_port", "rdzv_endpoint", "rdzv_backend", "rdzv_conf")
_TORCHRUN, _ACCELERATE = "torch.distributed.run", "accelerate.commands.launch"
_DEEPSPEED = "deepspeed.launcher.runner"
_ACCELERATE_REFUSED = {
    "tpu_launcher": "TPUs",
    "tpu_pod_launcher": "TPUs",
    "sagemaker_launcher": "SageMaker",
}


def watch_launchers(patches: Patches) -> None:
    """Install the hooks."""
    main = sys.orig_argv[-len(sys.argv)].removeprefix("-m") if sys.argv[:1] == ["-m"] else ""

    def torchrun(module: Any) -> None:
        patches.wrap(module, "run", _torchrun)

    def accelerate(module: Any) -> None:
        patches.wrap(module, "deepspeed_launcher", _accelerate_deepspeed)
        patches.wrap(module, "simple_launcher", _accelerate_simple)
        for name, what in _ACCELERATE_REFUSED.items():
            if hasattr(module, name):
                patches.wrap(module, name, _refusing(f"ftrain can't run a job on {what}"))

    def deepspeed(module: Any) -> None:
        patches.wrap(module, "main", _deepspeed_runner)

    patches.when_imported(_TORCHRUN, torchrun)
    patches.when_imported(_ACCELERATE, accelerate)
    patches.when_imported(_DEEPSPEED, deepspeed)
    if main == "deepspeed.launcher.launch":
        patches.wrap(subprocess.Popen, "__init__", _deepspeed_worker)
    elif main in (_TORCHRUN, _ACCELERATE, _DEEPSPEED):
        patches.when_imported("runpy", _import_main)


def has_launcher() -> bool:
    """Whether this process has imported torchrun or Accelerate's launcher."""
    return _TORCHRUN in sys.modules or _ACCELERATE in sys.modules  # deepspeed always loads its own


def _import_main(runpy: Any) -> None:
    """``python -m`` would execute a copy of the launcher's module, which has no hooks."""

    def call_main(_: _Call, *arguments: Any) -> None:
        once.close()
        import_module(arguments[-1].name).main()  # of the module's spec

    once = Patches()
    once.wrap(runpy, "_run_code", call_main)


def _refusing(problem: str) -> _Call:
    def refused(original: _Call, /, *arguments: Any) -> Any:
        refuse(problem)
        return original(*arguments)

    return refused


def _torchrun(run: _Call, args: Any) -> Any:
    parser = sys.modules[_TORCHRUN].get_args_parser()
    defaults = vars(parser.parse_args(["script"]))
    # A command may add options of its own, which torchrun's run() does not read.
    values = {name: getattr(args, name, default) for name, default in defaults.items()}
    given = {name: value for name, value in values.items() if value != defaults[name]}
    ranks = str(args.nproc_per_node)
    given["nproc_per_node"] = ranks if ranks.isdigit() else count_ranks("--nproc-per-node", ranks)
    if args.standalone or set(str(args.nnodes).split(":")) == {"1"}:
        given = {name: value for name, value in given.items() if name not in _RENDEZVOUS}
    elif not args.rdzv_endpoint:
        given["master_addr"] = args.master_addr
    options = [
        f"--{name.replace('_', '-')}{'' if value is True else f'={_option_text(value)}'}"
        for name, value in given.items()
        if name not in _PROGRAM and value not in (None, "") and value is not False
    ]
    local_rank = [] if getattr(args, "use_env", True) else [f"--local-rank={LOCAL_RANK}"]
    threads = {"OMP_NUM_THREADS": "1"} if int(given["nproc_per_node"]) > 1 else {}
    job = FoundJob(
        launcher="torchrun",
        options=options,
        argv=[args.training_script, *local_rank, *args.training_script_args],
        environment=threads | current_environment(),
        python=variable("PYTHON_EXEC") or sys.executable,
    )
    return None if hand_over(job) else run(args)


def _option_text(value: object) -> str:
    if isinstance(value, list):  # of filters
        return ",".join(text.replace(",", ",,") for text in value)
    return str(value)


def _accelerate_simple(launch: _Call, args: Any) -> Any:
    if args.mpirun_hostfile is not None:
        refuse(
            "ftrain can't protect the workers of mpirun, which Accelerate's mpirun_hostfile starts:"
            " leave it out, and run `ftrain launch --attach --nnodes N --nproc-per-node N"
            " --rdzv-endpoint HOST:PORT accelerate launch ...` on each host"
        )
    return launch(args)


def _accelerate_deepspeed(launch: _Call, args: Any) -> Any:
    if args.num_machines > 1 and args.deepspeed_multinode_launcher not in ("standard", "nossh"):
        runner = import_module(_DEEPSPEED)
        filters = args.deepspeed_inclusion_filter, args.deepspeed_exclusion_filter
        hosts = _hosts(runner, str(args.deepspeed_hostfile), *(one or "" for one in filters))
        if not hosts:
            refuse(f"Accelerate's deepspeed_hostfile, {args.deepspeed_hostfile}, lists no host")
        options = [f"--deepspeed_multinode_launcher={'nossh' if any(filters) else 'standard'}"]
        options += [] if args.main_process_ip else [f"--main_process_ip={hosts[0]}"]
        words = sys.argv[2:] if sys.argv[1:2] == ["launch"] else sys.argv[1:]
        start = len(words) - len(args.training_script_args) - 1
        command = ["accelerate", "launch", *words[:start], *options]
        _refuse_hosts(args.deepspeed_hostfile, hosts, command, "--machine_rank", words[start:])
    return launch(args)


def _deepspeed_runner(main: _Call, args: Sequence[str] | None = None) -> Any:
    runner, words = sys.modules[_DEEPSPEED], list(args or sys.argv[1:])
    found = runner.parse_args(words)
    for name in ("autotuning", "elastic_training", "venv_script", "save_pid"):
        if getattr(found, name, None):
            refuse(f"ftrain has no counterpart of deepspeed's --{name}: leave it out")
    hosts = _hosts(runner, found.hostfile, found.include, found.exclude)
    hosts = hosts[: found.num_nodes] if found.num_nodes > 0 else hosts
    if not found.no_ssh and (len(hosts) > 1 or found.force_multi):
        hosts = hosts or ["localhost"]
        start = len(words) - len(found.user_args) - 1
        command = ["deepspeed", *words[:start], "--no_ssh"]
        command += [] if found.master_addr else [f"--master_addr={hosts[0]}"]
        _refuse_hosts(found.hostfile, hosts, command, "--node_rank", words[start:])
    return main(args)


def _hosts(runner: Any, hostfile: str, include: str, exclude: str) -> list[str]:
    pool = runner.fetch_hostfile(hostfile)
    return list(runner.parse_inclusion_exclusion(pool, include, exclude)) if pool else []


def _refuse_hosts(
    hostfile: str, hosts: list[str], command: list[str], option: str, program: list[str]
) -> None:
    refuse(
        f"the hostfile '{hostfile}' needs ssh, which ftrain does not use. Run its command on each "
        "host, in this directory, with this shell's variables and those of .deepspeed_env",
        {host: [*command, f"{option}={rank}", *program] for rank, host in enumerate(hosts)},
    )


def _deepspeed_worker(start: _Call, process: Any, /, *arguments: Any, **named: Any) -> None:
    """DeepSpeed's launcher of one node starts its first worker."""
    environment = named.get("env") or {}
    if "CROSS_SIZE" in environment and hand_over(_deepspeed_job(environment)):
        sys.exit(0)
    start(process, *arguments, **named)


def _deepspeed_job(environment: dict[str, str]) -> FoundJob:
    args = sys.modules["__main__"].parse_args()
    hosts = json.loads(base64.urlsafe_b64decode(args.world_info))
    if len(set(map(len, hosts.values()))) > 1:
        slots = ", ".join(f"{host} has {len(gpus)}" for host, gpus in hosts.items())
        return FoundJob(problem=f"the hosts' slots must be equal, but {slots}: give --num_gpus")
    if args.bind_cores_to_rank:
        return FoundJob(
            problem="ftrain has no counterpart of deepspeed's --bind_cores_to_rank: leave it out, "
            "and give `ftrain launch --numa-binding MODE`"
        )
    options = [f"--nproc-per-node={environment['LOCAL_SIZE']}"]
    options += ["-m"] * args.module + ["--no-python"] * args.no_python
    if len(hosts) > 1:
        options += [f"--nnodes={len(hosts)}", f"--node-rank={args.node_rank}"]
        options += [f"--master-addr={args.master_addr}", f"--master-port={args.master_port}"]
    else:
        options += ["--standalone"]  # whatever torchrun's PET_ variables say
    if args.enable_each_rank_log != "None":
        options += [f"--log-dir={args.enable_each_rank_log}"]
    local_rank = [] if args.no_local_rank else [f"--local_rank={LOCAL_RANK}"]
    return FoundJob(
        launcher="deepspeed",
        options=options,
        argv=[args.training_script, *local_rank, *args.training_script_args],
        environment=environment,
        python=sys.executable,
    )
