"""``simdist --completion SHELL``: generate a bash, zsh or fish script that completes commands, options and keys.

All candidates are embedded in the script, so completion never starts Python. bash and zsh share the lookup function.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from simdist._src.base.errors import InputError
from simdist._src.frontend.commands.catalogue import CATEGORIES, COMPONENT_CHAPTERS, list_components
from simdist._src.frontend.commands.init_command import DOCS, EXAMPLES, MESHES
from simdist._src.frontend.commands.list_command import KEYS
from simdist._src.models.presets import presets
from simdist._src.runs.scenario import OPTIMIZER, Scenario
from simdist._src.runs.scenario.launch_settings import ENCODED_OPS, ScriptSettings
from simdist._src.runs.scenario.schema_docs import SettingDoc, describe_settings
from simdist._src.worker.codecs import codecs

#: Maps each command to its options, and each option to whether it takes a value.
Commands = Mapping[str, Mapping[str, bool]]

WORDS = """\
_simdist_words() {  # $1: command, $2: previous word, $3: word being completed
    case $2 in
@VALUES
    *) case $1:$3 in
@COMMANDS
        esac ;;
    esac
}
"""
BASH = r"""
_simdist() {
    local line=${COMP_LINE:0:COMP_POINT} before word last
    word=${line##*[[:space:]]}  # COMP_WORDS are split at each "="
    read -ra before <<< "${line%"$word"}"
    last=${before[-1]}
    [[ $word == --*=* ]] && last=${word%%=*} word=${word#*=}
    mapfile -t COMPREPLY < <(compgen -W "$(_simdist_words "${before[1]}" "$last" "$word")" -- "$word")
    [[ ${COMPREPLY[0]} == *= ]] && compopt -o nospace
    # a reply replaces only the text after the last "="
    [[ $word == *=* && $COMP_WORDBREAKS == *=* ]] && COMPREPLY=("${COMPREPLY[@]#*=}")
    return 0
}
complete -o default -F _simdist simdist
"""
ZSH = r"""
_simdist() {
    local word=$words[CURRENT] last=$words[CURRENT-1] command
    (( CURRENT > 2 )) && command=$words[2]
    if [[ $word == --*=* ]]; then
        last=${word%%=*}
        compset -P "$last="
    fi
    local -a found=(${=$(_simdist_words "$command" "$last" "$word")})
    local -a keys=(${(M)found:#*=}) whole=(${found:#*=})
    (( $#found )) || _files
    compadd -S '' -a keys
    compadd -a whole
}
compdef _simdist simdist
"""


def build_completion_script(shell: str, group: Any) -> str:
    """Return the completion script for a shell.

    Args:
        group: the Typer group that contains all commands.

    Raises:
        InputError: if the shell is not supported.
    """
    glue = {"bash": BASH, "zsh": ZSH, "fish": ""}
    if shell not in glue:
        raise InputError(f"--completion: got {shell!r}; expected bash, zsh or fish")
    commands = {name: _options(command) for name, command in group.commands.items()}
    # Candidate values for each option. Options without candidates fall back to file completion.
    keys = scenario_keys()
    values = {"--set": keys, "--over": keys, "--engine": ["inline", "stacked", "ray"]}
    values["--wire"] = [f"{op}={name}" for op in ENCODED_OPS for name, _ in codecs.items()]
    if shell == "fish":
        return "\n".join(_fish(commands, values))
    with_values = sorted({name for options in commands.values() for name, value in options.items() if value})
    values = {name: values.get(name, []) for name in with_values}
    cases: dict[str, Iterable[str]] = {":": commands}
    cases |= {f"{name}:-": options for name, options in commands.items()}
    cases |= {f"{name}:": words for name, words in _arguments().items()}
    text = WORDS.replace("@VALUES", _cases(values, "    ")).replace("@COMMANDS", _cases(cases, " " * 8, "*"))
    return text + glue[shell]


def _options(command: Any) -> dict[str, bool]:
    params = [param for param in command.params if param.param_type_name == "option"]
    return {name: not param.is_flag for param in params for name in param.opts if name.startswith("--")}


def _cases(words: Mapping[str, Iterable[str]], indent: str, more: str = "") -> str:
    """Format the branches of a shell ``case`` statement."""
    return "\n".join(f"{indent}{start}{more}) echo '{' '.join(known)}' ;;" for start, known in words.items())


def _fish(commands: Commands, values: Mapping[str, Iterable[str]]) -> Iterator[str]:
    yield f"complete -c simdist -n __fish_use_subcommand -f -a '{' '.join(commands)}'"
    for option, known in values.items():
        yield f"set -g __simdist_{option.strip('-')} {' '.join(known)}"
    for name, options in commands.items():
        start = f"complete -c simdist -n '__fish_seen_subcommand_from {name}'"
        if name in _arguments():
            yield f"{start} -a '{' '.join(_arguments()[name])}'"
        for option, value in options.items():
            words = f" -x -a '$__simdist_{option.strip('-')}'" if option in values else " -r" if value else ""
            yield f"{start} -l {option.strip('-')}{words}"


def _arguments() -> dict[str, list[str]]:
    """Return the candidates for each command's positional argument, other than files."""
    return {
        "list": [KEYS, *CATEGORIES, *dict(list_components())],
        "init": [*MESHES, DOCS, EXAMPLES],
        "plan": [name for name, _ in presets.items()],
    }


def scenario_keys() -> list[str]:
    """Return all scenario keys as ``KEY=``, or as ``KEY=NAME`` for keys that select a component."""
    keys = [
        *_format_keys("", describe_settings(Scenario)),
        *_format_keys("launch.", describe_settings(ScriptSettings)),
        *_format_keys("optimizer.auxiliary.", describe_settings(OPTIMIZER.resolve_class("adamw"))),
    ]
    for _, sections, kind in COMPONENT_CHAPTERS:
        for section in sections.split("` or `"):
            for name, cls in kind.load_registry().items():
                keys += [f"{section}.{kind.key}={name}", *_format_keys(f"{section}.", describe_settings(cls))]
    return sorted(set(keys))


def _format_keys(prefix: str, keys: Iterable[SettingDoc]) -> Iterator[str]:
    for key in keys:
        names = [name for name, _ in codecs.items()] if key.kind.startswith("codec") else [""]
        if not key.kind.startswith("section"):
            yield from (f"{prefix}{key.name}={name}" for name in names)
