"""Decides which differences between the command lines of two tasks could change the result.

The meaning of a script's arguments is unknown, so the decision rests on their names and values. An argument may differ
if its name describes the task, its resources or its output, if its values are paths or addresses, or if they differ
only by each task's own rank, index, role or host.
"""

from __future__ import annotations

import hashlib
import itertools
import operator
import os
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from tfdist_ext._src.base.task_comparison import Record

_OPTION = re.compile(r"(--?[^\W\d][\w.-]*|[+~]*[^\W\d][\w.-]*(?==))(?:=(.*))?", re.DOTALL)
# The last word of a name says what the value is: `--task-index` is an index, but `--task-weight` a weight. Some last
# words also name hyperparameters, as in `--ignore-index` and `--label-key`, so the word before them counts too.
_PER_TASK_NAME = re.compile(
    r"(.*-)?(role|worker|node|shard|chief|leader|master|(job|node|worker|run)-(name|type)"
    r"|hosts?|hostname|address|addr|ip|port|interface|gpus?|cpus?|devices?|threads|workers"
    r"|dir|directory|folder|(?<!drop-)(?<!name-or-)path|root|file|url|(?<!drop-|hold-)out|output|logdir|log|log-level"
    r"|verbose|verbosity|v+|quiet|progress|resume|attempt|secret|password)"
    r"|((.*-)?(local|global|world|task|job|run|worker|node|host|machine|pod|proc|process|replica|shard|gpu|cpu|device)-)?"
    r"(rank|index|idx|id)"
    r"|((.*-)?(api|access|auth|secret|private|ssh|session|hf|hub)-)?(key|token)"
    r"|(no-)?(save|export|plot|profile|tensorboard|wandb)(-.*)?"
)
_MAYBE_CREDENTIAL = re.compile(r".*-(key|token)")
_LOCATION = re.compile(
    r"(?![\d.]+/[\d.]+$).*/.*|[\w.-]*[A-Za-z][\w.-]*:\d{4,5}|\d+(\.\d+){3}(:\d+)?", re.DOTALL
)
# An ID on a model hub, such as `google/gemma-2b`, looks like a relative path.
_HUB_OPTION = re.compile(
    r"(.*-)?(model|tokenizer|preset|backbone|encoder|dataset|repo)(-name|-id|-name-or-path)?"
)
_HUB_ID = re.compile(r"(\w[\w-]*)/\w[\w.-]*")
_FILE_NAME = re.compile(
    r".+\.(keras|h5|ckpt|csv|tsv|txt|log|jsonl?|np[yz]|pkl|png|pdf|db|tfrecords?|parquet|gz)", re.DOTALL
)
_SETTINGS_FILE = re.compile(
    r"(?!.*\b(out|output|save|dump)\b)"
    r".*(\b(conf|cfg|gin)\b|config|param|setting).*?(?<=\.)(ya?ml|json|toml|ini|cfg|gin)"
)
_MAX_CHARACTERS = 200

Description = dict[str, list[str | None]]


class Argument(NamedTuple):
    """The entry of `describe` for one name, with None for both texts if it is absent, and the record of its task."""

    text: str | None
    rest: str | None
    record: Record

    @classmethod
    def of(cls, name: str, record: Record) -> Argument:
        """Reads an argument from a task's record."""
        text, rest = record["arguments"].get(name, (None, None))
        return cls(text, rest, record)

    def agrees_with(self, other: Argument) -> bool:
        """Returns whether the argument of another task is equivalent."""
        if self.text == other.text or self.rest == other.rest:
            return True
        if self.rest is None or other.rest is None:
            return False
        return any(map(operator.eq, _templates(self.rest, self.record), _templates(other.rest, other.record)))


def describe(words: Sequence[str], exists: Callable[[str], bool] = os.path.lexists) -> Description:
    """Returns, by name, the text of each argument, and that text without locations or None if it has only locations.

    Arguments with a per-task name, which include credentials, are omitted. Other keys and tokens appear as digests.

    Example:
        >>> describe(["mnist", "--rank", "1", "--rate=0.1", "--data", "/mnt/a"], exists=lambda _: False)
        {'positional arguments': ['mnist', 'mnist'], '--rate': ['0.1', '0.1'], '--data': ['/mnt/a', None]}
    """
    values: dict[str, list[str]] = {}
    positional = current = "positional arguments"
    for word in words:
        if option := _OPTION.fullmatch(word):
            name, value = option[1].replace("_", "-"), option[2]
            values.setdefault(name, []).extend([] if value is None else [value])
            current = name if value is None else positional
        else:
            values.setdefault(current, []).append(word)
    described: Description = {}
    for name, given in values.items():
        plain_name = name.lstrip("-+~").replace(".", "-").lower()
        if not _PER_TASK_NAME.fullmatch(plain_name):
            rest = [word for word in given if not _is_location(plain_name, word, exists)]
            text = _hidden if _MAYBE_CREDENTIAL.fullmatch(plain_name) else _text
            described[name] = [text(given), None if given and not rest else text(rest)]
    return described


def settings_files(words: Sequence[str]) -> list[str]:
    """Returns the arguments that name configuration files, as their own name or that of their option shows.

    Example:
        >>> settings_files(["--config", "a.yaml", "--metrics", "b.json", "--save-config", "c.json", "params.toml"])
        ['a.yaml', 'params.toml']
    """
    found = []
    for before, word in itertools.pairwise(["", *words]):
        option, _, value = word.rpartition("=")
        option = option or (before if before.startswith("-") and "=" not in before else "")
        if _SETTINGS_FILE.fullmatch(f"{option} {os.path.basename(value)}".lower().replace("_", "-")):
            found.append(value)
    return found


def spellings(name: str) -> tuple[str, str]:
    """Returns a name of `describe` with hyphens and with underscores."""
    return name, re.sub(r"(?<=\w)-", "_", name)


def _is_location(name: str, word: str, exists: Callable[[str], bool]) -> bool:
    """Returns whether the value of an argument is a path or an address."""
    if word.startswith(("hf://", "kaggle://")):
        return False
    if exists(word) or _FILE_NAME.fullmatch(word):
        return True
    if _HUB_OPTION.fullmatch(name) and (hub_id := _HUB_ID.fullmatch(word)):
        return exists(hub_id[1])
    return bool(_LOCATION.fullmatch(word))


def _templates(text: str, record: Record) -> list[str]:
    """Replaces what identifies the task by placeholders, once with its index and once with its rank."""
    role, _, index = record.get("task", "").partition(":")
    for word in filter(None, (record.get("host"), role)):
        text = re.sub(rf"(?<![^\W_]){re.escape(word)}(?![^\W_])", "<task>", text)
    return [
        re.sub(rf"(?<![\d.])0*{number}(?![\d.])", "<number>", text) for number in (index, record.get("rank"))
    ]


def _text(words: Sequence[str]) -> str:
    """Joins words. A long text, such as the result of a wildcard, is shortened and ends with its digest."""
    text = " ".join(words)
    return text if len(text) <= _MAX_CHARACTERS else f"{text[:_MAX_CHARACTERS]}... {_hidden(words)}"


def _hidden(words: Sequence[str]) -> str:
    return f"sha256:{hashlib.sha256(os.fsencode(' '.join(words))).hexdigest()[:16]}"
