"""Every word list and pattern by which ftrain judges a name, path or text that the user chose.

:class:`Rules` decide something: which run a launch continues, what is saved, or how it is restored.
The manual states each of them.  :class:`Guesses` only word or silence a warning, and code that
decides must not import them, not even through another module.  ``tests/project/test_guesses.py``
checks both.  :class:`StartGuesses` choose how the launcher starts the script, and no state.

Each comment says what follows if the list is *too wide*, so that it matches a name that it should
not, and if it is *too narrow*.  Names that Python or a library fixes, such as ``backward``,
``sys.exit``, or a trainer's hooks, threads and files, are facts.  They stand next to the code that
uses them.  So does the pattern by which DiLoCo groups a layer's parameters into one fragment,
because a protocol module can't import this one.  ARCHITECTURE.md says where that pattern is.

This module imports neither torch nor the rest of ftrain.
"""

from __future__ import annotations

import re
import sys
import time
from pathlib import PurePath

_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def words(name: str) -> set[str]:
    """The words of an identifier, in lower case: ``log`` and ``dir`` for ``logDir``."""
    return {word.lower() for word in _WORD.findall(name)}


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


def _whole_words(text: str) -> re.Pattern[str]:
    """A pattern for whole words of a name: ``log`` is in ``log_dir``, but not in ``dialogs``."""
    return re.compile(rf"(?<![a-z])({text.replace(' ', '|')})(?![a-z])", re.IGNORECASE)


class Rules:
    """The names that decide something.  Each comment ends with a quotation from the manual.

    Most of them shape the descriptions and digests that runs have stored.  After a change here, a
    saved run may therefore seem to differ from an unchanged script.
    """

    # ---- Which run a launch continues: inputs

    # The files that count as inputs if the set-up reads them.
    # Too wide: a log or a sample that the set-up reads makes an unchanged launch seem changed.
    # Too narrow: a finished run's model passes for the result of an edited file.
    # Manual: experiments.md, "Configuration files".
    CONFIGURATION_SUFFIXES = _names(
        """.yaml .yml .json .json5 .jsonnet .libsonnet .toml .ini .cfg .conf .gin .py .txt .jinja
        .j2 .env"""
    )

    # The variables that describe the job or the machine, and are no inputs.  An array's task index
    # is not among them, because it tells experiments apart.
    # Too wide: a finished run's model passes for the result of a new value.
    # Too narrow: a requeued job records a change, and a launch after Ctrl-C is refused.
    # Manual: experiments.md, "the scheduler's and the machine's variables".
    JOB_VARIABLE = re.compile(
        r"(?!.*(TASK_ID|ARRAY_INDEX|JOBINDEX))(SLURMD?|PBS|LSB|OMPI|PMIX?|AWS|KUBERNETES|POD|PET"
        r"|NCCL|GLOO|CUDA|NVIDIA|ROCR|HIP|OMP|MKL|XDG|SSH|CONDA|LC|PYTEST)_\w+"
        r"|(\w+_)?(HOST|HOSTNAME|PORT|ADDR|JOB_?ID|RESTART_COUNT)|NODE_(RANK|NAME)"
        r"|HOME|USER|LOGNAME|PATH|PWD|SHELL|TERM|LANG|COLUMNS|TE?MP(DIR)?|PYTHONPATH|LD_LIBRARY_PATH"
    )

    # The options, variables and files that hold credentials, and are no inputs.  SECRET_NAME is
    # wider, since hiding `eos_token` does no harm.  See is_credential().
    # Too wide: a finished run's model passes for the result of a new value.
    # Too narrow: a launch with a renewed token is refused.
    # Manual: experiments.md, "named like `hf_token`".
    CREDENTIAL = re.compile(
        r"token|(.*[_.])?((hf|hub|auth|access|api|session|github|wandb|tracking)_token"
        r"|(api|access|secret|private|wandb)_?key(_id)?|secrets?|passw(or)?d|credentials?)"
    )

    # ---- Which run a launch continues: settings

    # Attributes that say where a model is from.  Its weights are compared instead.
    # Too wide: a new value is not noticed.  Too narrow: a copy of a model counts as another one.
    # Manual: names.md, "Says where a model is from".
    MODEL_ORIGIN = _names(
        """_name_or_path name_or_path base_model_name_or_path revision architectures auto_map
        auto_mapping model_type transformers_version peft_version"""
    )

    # A seed, whose value is not compared if it comes from the clock or the job, or in a restart.
    # Too wide: a large new number is no reason for a refusal.
    # Too narrow: a seed from the clock counts as a new setting in each launch.
    # Manual: names.md, "Is a seed".
    SEED_SETTING = re.compile("seed")

    # Settings that may change together with the limit, and those among them that are a schedule's.
    # Too wide: a change that comes with a new limit is not reported.
    # Too narrow: a longer run counts as having other settings, and may start from step 0.
    # Manual: names.md, "May change with the limit".
    FOLLOWS_LIMIT = re.compile(
        r"sched|milestones|^(?!.*accumul).*(?<![a-z])(epochs?|steps|iters|iterations|updates|t_max)$",
        re.IGNORECASE,
    )
    SCHEDULE_SETTING = re.compile("sched")

    # Settings that may change together with the number of ranks.
    # Too wide: a change that comes with a resize is not reported.
    # Too narrow: a resized launch counts as another experiment.
    # Manual: experiments.md, "follows the number of ranks".
    FOLLOWS_RANKS = re.compile(
        r"batch|accumul|steps_per|ddp|fsdp|deepspeed|parallel|shard|distributed|world|replica"
        r"|devices|nodes|gpus|nproc|workers|(?<![a-z_])strategy|(?<![a-z])(tp|pp|dp|ep|cp)(?![a-z])",
        re.IGNORECASE,
    )

    # Fields of a model's or an adapter's configuration that change how it is trained, and not what
    # it computes.  The choice of an adapter's layers is here because it shows in the parameters.
    # Too wide: saved weights continue in a model that computes something else.
    # Too narrow: a launch is refused that could have continued.
    # Manual: names.md, "Changes only how the model is trained".
    TRAINING_FIELD = re.compile(
        r"drop|init|cache|loss|checkpoint|token_id|dtype|attn_impl|mask_|noise|jitter|smoothing"
        r"|output_|return_|problem_type|max_position|max_length|label|task_|runtime_config|torch_"
        r"|target_|exclude_|modules_to_save|inference_mode|generation|device|verbose|debug"
    )

    # The scale of a script's own LoRA layer, or of Megatron-Bridge's: its class and attribute.
    # Too wide: a launch is refused that could have continued.
    # Too narrow: saved weights continue under another scale, and the change is reported.
    # Manual: names.md, "Changes what the weights mean".
    LORA_LAYER = re.compile(r"\w*(lora\w*|(linear|dora|expert)adapter)", re.IGNORECASE)
    LORA_SCALE = re.compile(r"(lora_)?(alpha|scale|scaling)", re.IGNORECASE)

    # ---- Which run a launch continues: what differs in each launch

    # Neither a number so close to time.time() nor a date of these days is compared.
    # Too wide: a new large count is not noticed.  Too narrow: an unchanged script seems changed.
    # Manual: experiments.md, "within 30 days of `time.time()`".
    CLOCK_DISTANCE_S = 30 * 24 * 3600
    DATE = re.compile(r"20\d\d[-_.]?\d\d[-_.]?\d\d")

    # What is masked in texts, folders and commands: dates and times with a version number in front,
    # Unix times, and UUIDs.  A round number, such as 1500000000 tokens, is none of these.  A job's
    # id is masked too, unless it is so short that it would match many settings.
    # Too wide: two experiments pass for one.  Too narrow: a requeued job passes for a new one.
    # Manual: experiments.md, "apart from job ids and times".
    JOB_ID_LENGTH_MIN = 3
    TIME_STAMP = re.compile(
        r"(v\d+[-_])?(?<!\d)(?<!0\.)20\d\d([-_.]?(?!00)[01]\d[-_.]?(?!00)[0-3]\d)"
        r"([-_.:T/ ]?\d\d){0,3}([._]\d{3,6})?(?!\d)"
        r"|[A-Z][a-z]{2}\d\d_\d\d-\d\d-\d\d"
        r"|(?<!\d)(?<!\d\.)1(?!\d{4}0{5})\d{9}(\.\d+|\d{3,9})?(?!\d)"
        r"|[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}"
    )

    # A script's option that says where this launch runs, as in `--master_addr node7`, in arguments
    # that are joined by "\0".  Other ranks than these are left out, because they may be LoRA's.
    # Too wide: two commands pass for one.  Too narrow: a requeued job is refused.
    # Manual: experiments.md, "Options that end in host, port or addr".
    ADDRESS_OPTION = re.compile(
        r"(?<![^\0])(-*(?:[\w.-]*[_.-])?(?:host|port|addr|(?:node|machine|local|global)[_-]rank))"
        r"[=\0][^\0]*"
    )

    # ---- Which run a launch continues: output

    # The setting that has a Session's output folder, and the endings that mean a folder.
    # Too wide: a new value of another path starts a new run.
    # Too narrow: two experiments count as having one folder, so one may continue the other.
    # Manual: experiments.md, "A Session's output folder is a variable, argument or configuration".
    OUTPUT_SETTING = re.compile(r"(^|\.)(out|output)_?(dir|folder|path|file)$", re.IGNORECASE)
    FOLDER_ENDINGS = ("dir", "folder")

    # The files of weights that a Session's loop has saved, which a finished run must still have.
    # Too wide: deleting another file trains again.  Too narrow: a deleted model is not made again.
    # Manual: names.md, "Holds weights".
    WEIGHTS_SUFFIXES = _names(".pt .pth .ckpt .safetensors .bin .distcp .npz .pkl .tar")

    # Entries of a trainer's output folder that a finished run need not have any more.
    # Too wide: a deleted result is not made again.  Too narrow: deleting a log trains again.
    # Manual: experiments.md, "except logs and hidden files".
    NO_RESULT_FILE = re.compile(
        r"\..*|tmp.*|.*\.(tmp|lock|pid|log|out|err)|ftrain-runs|__pycache__"
        r"|runs|logs|wandb|mlruns|tensorboard|events\.out\..*"
    )

    # ---- Which run a launch continues: data

    # A dataset's attributes that may differ between two launches on the same data.  The digest of
    # the content leaves out only single numbers and texts.  The summary leaves out any value.
    # Too wide: changed data is not noticed.  Too narrow: unchanged data seems changed.
    # Manual: names.md, "Describes the process".
    PROCESS_ATTRIBUTE = _whole_words(
        "rank world replicas? workers? procs? process(es)? pid distributed device epochs? "
        "count(er)? calls (start|end|load)_time ^_*time$ timestamp elapsed fingerprint "
        "host(name)? shm"
    )
    PROCESS_ATTRIBUTE_IN_SUMMARY = re.compile(
        r"rank|world|replica|worker|proc|distributed|device|epoch|cache|count|calls|time|pid|log|"
        r"fingerprint|state|(^|_)shm(_|$)|_info$|^_format",
        re.IGNORECASE,
    )

    # A dataset's attributes, subfolders and files that the program writes to.  They are not read.
    # Too wide: changed data is not noticed.  Too narrow: unchanged data seems changed.
    # Manual: names.md, "Is written by the program".
    WRITTEN_PLACE = _whole_words(
        "out(put)?s?(dir|file)? log(s|ging|dir|file)? save(dir)? checkpoints? ckpts? results? "
        "runs? exp(eriment)?s? cache te?mp(dir)? work(ing)?(dir)? cwd wandb mlruns tensorboard"
    )
    CACHE_ATTRIBUTE = re.compile(r"cache\Z")
    LOG_ATTRIBUTE = re.compile("log")
    LOG_FILE = re.compile(r"\.log\Z")
    NO_DATA_FILE = re.compile(r"^\.|^__pycache__$|\.(log|lock|pyc)$|^cache-.*\.arrow$|tfevents")

    # A dataset's attributes that hold no samples: the script's settings, of which only the data's
    # paths count, and tools, by "module.Class".
    # Too wide: changed data is not noticed.  Too narrow: a harmless setting changes the data.
    # Manual: names.md, "Holds no samples".
    SETTINGS_ATTRIBUTE = _whole_words("^_*(args|config|cfg|conf|opts?|options|hparams|settings)$")
    TOOL_CLASS = re.compile(
        r"(torch\.(dtype|device)|random\.\w+|numpy\.(random|dtypes)\..*|logging\..*|_thread\..*"
        r"|re\..*|torch\.\S*(Generator|ProcessGroup)|tiktoken\..*|.*Tokenizer(Fast)?|.*Processor)$"
    )

    # Which of a dataset's texts name files, and which of those hold its data and are read.  Other
    # places, and URLs, are reported as not compared.  The summary samples any file with a suffix.
    # Too wide: a file that holds no data is read, and its change trains again.
    # Too narrow: only the name is compared, so a change of the file's content is not noticed.
    # Manual: names.md, "Names the data's files".
    PLACE_ATTRIBUTE = _whole_words(
        r"\w*dirs? director(y|ies) folders? \w*paths? root files? filenames? pattern glob"
    )
    DATA_ATTRIBUTE = _whole_words(
        r"^_*(base_|file_?)?(dir|directory|folder|path|file|filename|pattern|glob)$ root source "
        r"src data\w* train\w* val(id\w*)? test im(ag)?es? imgs? audio videos? frames? masks? "
        "labels? ann(otation)?s? shards? corpus inputs?"
    )
    URL_ATTRIBUTE = _whole_words("ur[li]s?")
    DATA_FILE = re.compile(
        r"\.(jpe?g|png|bmp|gif|webp|tiff?|dcm|nii|wav|flac|mp[34]|ogg|avi|mkv|webm|np[yz]|pth?|bin"
        r"|pkl|safetensors|txt|[ct]sv|jsonl?|xml|parquet|arrow|h5|hdf5|tar|gz|zst|zip)\Z",
        re.IGNORECASE,
    )
    ABSOLUTE_PATH = re.compile(r"/[^/\s]+/.+\Z")
    FILE_IN_SUMMARY = re.compile(r"^\S.*\.(?!log$)\w{1,8}$")

    # The attributes of a Lightning module or data module whose datasets are not the training data.
    # Too wide: a change of that dataset is not noticed.
    # Too narrow: a finished trainer trains again for other validation data.
    # Manual: names.md, "Is not the training data".
    EVALUATION_DATA = re.compile("val|test|predict|dev", re.IGNORECASE)

    # ---- What is saved and restored

    # Calls that read the clock, also with "_ns" at the end, and calls that describe the process.  A
    # value that is computed from one of them is not saved, nor reported as lost.
    # Too wide: a restart resets the value.  Too narrow: a restart gets the earlier process's value.
    # Manual: names.md, "Differs in each process".
    CLOCK_CALLS = _names("time perf_counter monotonic process_time now utcnow default_timer")
    PROCESS_CALLS = _names("getpid getppid gethostname attempt uuid4 mkdtemp")

    # Neither is a value that the set-up computes from the restored step.  These words find the
    # Session, and the functions that belong to the set-up.  See is_set_up_function().
    # Too wide: a restart resets the value.  Too narrow: a resumed script seems to have lost it.
    # Manual: names.md, "Belongs to the set-up".
    SESSION_WORDS = _names("session")
    SET_UP_WORDS = _names("init setup load resume restore")
    START_WORDS = _names("start begin")
    RUN_WORDS = _names("train fit")
    STEP_WORDS = _names("batch")

    # An attribute of a trainer's subclass that is not saved if it holds a time of day.
    # Too wide: a restart resets the value.
    # Too narrow: a limit on the running time counts from the first launch's start.
    # Manual: names.md, "Is not saved".
    CLOCK_ATTRIBUTE = re.compile("time|clock|start|began|begin|last|deadline|t0", re.IGNORECASE)

    # A text that is a file's path.  A value with one is not saved unless the script keeps it.
    # Too wide: a restart resets the value, with a warning.
    # Too narrow: a branch of the run gets the original's paths, and may delete its files.
    # Manual: names.md, "Is a path".
    PATH = re.compile(
        r"(/|~/|\.\.?/|\w+://).+|\S*(/|/\S*[-_])\d+/?"
        r"|\S+\.(pth?|ckpt|bin|safetensors|pkl|np[yz]|h5|tar|zip|jsonl?|txt|csv|log)"
    )

    # The attributes that lead from a loader to those of its parts whose state is saved, and the
    # lists of such parts.  Datasets, samplers and loaders are found under any name.
    # Too wide: another object's state is saved with the data position.
    # Too narrow: a part's state, such as a transform's generator, is not restored.
    # Manual: names.md, "Is a part of the data".
    DATA_PARTS = _names(
        "sampler batch_sampler dataset collate_fn data_collator transform transforms"
    )
    DATA_PART_LISTS = _names("transforms datasets pipeline")

    # A scheduler's numbers that count steps, and so may be stretched in a resize, and those that
    # never do.
    # Too wide: a number that only happens to follow the ranks is stretched.
    # Too narrow: the schedule keeps its old length, and the resize check warns.
    # Manual: names.md, "Counts steps".
    SCHEDULE_LENGTH = re.compile(
        r"step|iter|epoch|update|warm|milestone|total_size|^T_(max|0|i|cur)$"
    )
    SCHEDULE_RATE = re.compile(
        r"(^|_)(lrs?|rate|factor|ratio|mult|gamma|bad_epochs)$|^lr_(init|end)"
    )

    # A scheduler's number that says where it ends, which a resize has to move.
    # Too wide: a warning about a fixed end that is none.  Too narrow: that warning is missing.
    # Manual: names.md, "Counts steps".
    SCHEDULE_END = re.compile(r"^T_max$|(total|training|max)_(num_)?steps$")

    # The step of a script's own checkpoint is the last number in its path, but for these endings.
    # Checkpoints are also sorted into series by their whole numbers, since 0.25 is a metric.
    # Too wide or too narrow: --resume-from takes another checkpoint for the newest one.
    # Manual: own_checkpoints.md, "The last number in its name".
    SUFFIX_WITH_DIGIT = re.compile(r"\.(h5|hdf5|bz2|lz4)$")
    WHOLE_NUMBER = re.compile(r"(?<![0-9])(?<![0-9]\.)[0-9]++(?!\.[0-9])")

    # ---- What is shown

    # Names and values among the script's arguments that are hidden in messages and records.  The
    # path of any web address is, because a webhook's path is its secret.
    # Too wide: a printed command has "..." for a plain value.  Too narrow: a secret is shown.
    # Manual: names.md, "Is a secret".
    SECRET_NAME = re.compile(
        r"(?:token|secrets?|passw(?:or)?d|passphrase|(?<![a-z])(?:pass|pwd?)|key|credentials?|auth"
        r"|authorization|cookie|webhook|dsn)(?![a-z])",
        re.IGNORECASE,
    )
    SECRET_TEXT = re.compile(
        r"(?<=://).*@|(?<=\?)\w+=.*|\b(?:hf_|sk-|gh[opsu]_|xox.-)[\w-]{8,}|[A-Za-z0-9]{32,}",
        re.DOTALL,
    )
    WEB_PATH = re.compile(r"(https?://[^/\s]+/)\S+")

    # The forms of secrets in a rank's error.  Its long names and its URLs' paths tell what failed.
    # Too wide: other users see a marker for a plain value.  Too narrow: a secret is stored.
    # Manual: security.md, "a bearer token, the tokens of common services".
    SECRET_IN_ERROR = re.compile(
        r"""(?<=://)[^\s/'"]+(?=@)|(?<=\?)[\w.-]+=[^\s'"]+|(?<=\bBearer )[\w.~+/=-]{8,}"""
        r"|\bhf_[A-Za-z0-9]{20,}|\b(?:sk-|gh[opsu]_|xox.-)[\w-]{20,}"
    )


class Guesses:
    """The names that only word or silence a warning, or a note of the restart check.

    Three things heed a warning that is not silenced, and all by being more careful: the value is
    saved if it can be, a trainer restarts instead of recovering in place, and
    ``recovery.check=stop`` stops.
    """

    # ---- The warning about unsaved values, and the restart check

    # Words in the name of a function or object that only logs.
    # Too wide: no warning about a value that reaches training only through such a call.
    # Too narrow: a warning about a value that is only logged.
    LOGGING = _names(
        """print pprint log logs logger logging warn warning echo write writer writerow stdout
        stderr console report plt plot tqdm trange pbar bar progress wandb mlflow tensorboard scalar
        json csv track tracker neptune comet swanlab"""
    )

    # The whole names of calls that leave the training as it is.
    # Too wide: no warning about a value that only decides whether such a call runs.
    # Too narrow: a warning about such a value.
    CALLS_WITHOUT_EFFECT = _names(
        """barrier synchronize empty_cache collect flush sleep mkdir makedirs wait_for_everyone
        reset_peak_memory_stats set_postfix set_sync_debug_mode"""
    )

    # Words in the name of a library's call that trains, even if its result is only logged.
    # Too wide: a warning about a value that is only logged.
    # Too narrow: no warning about the call's arguments.
    TRAINING_CALLS = _names("train training step backward forward fit optimize")

    # The usual names of a Trainer callback's parameters.  Writing to the first and returning the
    # second don't count as training.
    # Too wide: no warning about a value that goes there.  Too narrow: one about a logged value.
    CALLBACK_LOGS = "logs"
    CALLBACK_CONTROL = "control"

    # Words in the name of a time or a speed, which no restart can reproduce.
    # Too wide: no warning about a lost number.  Too narrow: a warning about a timer.
    TIMES = _names(
        """time times timer clock elapsed duration seconds secs sec ms ns dt latency speed
        throughput deadline timestamp"""
    )

    # The same for saved numbers that differ when a step is repeated.
    # Too wide: the check misses a difference.  Too narrow: it reports a measurement as one.
    MEASUREMENT = re.compile(
        r"time|clock|elapsed|duration|second|speed|throughput|latency|memory|rss|per_"
        r"|(?<![a-z])(t|dt|s|ms|us|ns|sec|secs|mem|pid|wall|eta)(?![a-z])",
        re.IGNORECASE,
    )

    # A plain value, such as a table's length, that the first step builds again.
    # Too wide: no note if a lost counter returns by chance.  Too narrow: a note about a cache.
    CACHE = re.compile("cache", re.IGNORECASE)

    # The whole names of methods that replace all of an object's content.
    # Too wide: no warning about an object that keeps something.  Too narrow: one about a buffer.
    RESETTING_METHODS = _names(
        """clear zero_ fill_ fill copy_ seed manual_seed reset normal_ uniform_ set_state setstate
        load_state_dict"""
    )

    # Words in a condition that holds now and then, unlike an option that may be off for good.
    # Too wide: a warning about code that never runs.  Too narrow: none about a rare change.
    CHANGING_CONDITIONS = _names("step steps epoch iter iteration it idx rank master main")

    # Words in the name of a library's method that does not run during training, unless it logs.
    # Too wide: its attributes pass for bookkeeping.  Too narrow: a warning about bookkeeping.
    LIBRARY_METHODS_OUTSIDE_TRAINING = _names(
        "init save load push card eval evaluate evaluation test val validation predict prediction"
    )
    LIBRARY_METHODS_THAT_LOG = _names("log")

    # A class that holds the states of random generators, which the restart check compares.
    # Too wide: a note calls another object a generator.  Too narrow: none about a lost state.
    GENERATOR_TRACKER = re.compile(r"(RNG|Rng)\w*(State|Tracker)")

    # ---- Other messages

    # A function that computes the learning rate.  If it raises after a resize, a hint is added.
    # Too wide: the hint is beside the point.  Too narrow: the error comes without it.
    RATE_FUNCTION = re.compile(r"(^|_)lr(_|$)|learning_rate|schedul")

    # The parameters of a pipelined model's forward() that get the targets in its check.
    # Too wide or too narrow: the call fails, and a warning says that the model was not checked.
    TARGET_PARAMETERS = ("target", "targets", "labels", "y")


class StartGuesses:
    """What the launcher takes from a script's text, to choose how it starts the script."""

    # Calls and decorators that are taken to have no effect on later imports, by their last name.
    # The fork server imports libraries in advance up to the first statement with any other call.
    # Too wide: a library is imported before a call that should have come first.
    # Too narrow: each restart imports that library again, and takes longer.
    CALLS_WITHOUT_EFFECT_ON_IMPORTS = _names(
        """getLogger get_logger TypeVar NewType namedtuple Path auto dataclass field property setter
        staticmethod classmethod abstractmethod overload override contextmanager cache lru_cache
        cached_property no_grad inference_mode frozenset tuple float"""
    )

    # Under --attach, a script is run once, as the command that starts the job, if it has the first
    # pattern but not the second, and imports only these packages.
    # Too wide: it is run once, is seen to train, and is then started again as the ranks' program.
    # Too narrow: a script that starts a job is run as a rank, and the launch is refused.
    STARTS_PROCESSES = re.compile(
        rb"\bsubprocess\b|\bos\.(system|exec|spawn)|torch\.distributed\.run|accelerate\.commands"
        rb"|from torch\.distributed import run\b"
    )
    MAY_TRAIN = re.compile(rb"\b((LOCAL_)?RANK|optim|importlib|runpy)\b")
    PACKAGES_WITHOUT_TRAINER = sys.stdlib_module_names | _names(
        "torch accelerate yaml click dotenv"
    )


# ---- Rules that combine several lists

_PATH_LENGTH_MAX = 512
_SECRET_LENGTH_MAX = 4096


def is_credential(name: str) -> bool:
    """Whether an option, a variable or a file of this name holds a credential."""
    return bool(Rules.CREDENTIAL.fullmatch(name.lstrip("-+~").replace("-", "_").lower()))


def is_set_up_function(name: str) -> bool:
    """Whether a function of this name runs before the first step, as ``on_train_start`` does."""
    name_words = words(name)
    starts_run = name_words & Rules.START_WORDS and name_words & Rules.RUN_WORDS
    is_start_hook = starts_run and not name_words & Rules.STEP_WORDS
    return bool(name_words & Rules.SET_UP_WORDS or is_start_hook)


def is_path(value: object) -> bool:
    """Whether ``value`` is a path object, or a text in the form of a path."""
    if type(value) is str:
        return len(value) <= _PATH_LENGTH_MAX and bool(Rules.PATH.fullmatch(value))
    return issubclass(type(value), PurePath)


def is_secret(name: object, value: object) -> bool:
    """Whether ``value`` is a text whose name or form is that of a secret."""
    if type(value) is not str or not 0 < len(value) <= _SECRET_LENGTH_MAX:
        return False
    by_name = type(name) is str and Rules.SECRET_NAME.search(name)
    return bool(by_name or Rules.SECRET_IN_ERROR.search(value))


def is_near_now(seconds: float) -> bool:
    """Whether a number may be the result of ``time.time()``."""
    return abs(seconds - time.time()) < Rules.CLOCK_DISTANCE_S
