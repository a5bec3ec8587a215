"""``simdist --completion SHELL``: a script by which bash, zsh or fish completes commands, options, keys and names.

All words stand in the script, so completing them starts no Python. bash and zsh share the function that knows them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from simdist.codecs import codecs
from simdist.commands.catalogue import LISTS, named
from simdist.commands.init_command import DOCS, EXAMPLES, MESHES
from simdist.commands.list_command import KEYS
from simdist.commands.reference import CHOSEN
from simdist.errors import InputError
from simdist.scenario import OPTIMIZER, Scenario
from simdist.scenario.schema_docs import Key, keys_of
from simdist.workloads.presets import presets

#: command -> its options, each with whether a value follows
Commands = Mapping[str, Mapping[str, bool]]

WORDS = """\
_simdist_words() {  # for the command $1, after the word $2, for a word that begins like $3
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
    word=${line##*[[:space:]]}  # COMP_WORDS are cut at each "="
    read -ra before <<< "${line%"$word"}"
    last=${before[-1]}
    [[ $word == --*=* ]] && last=${word%%=*} word=${word#*=}
    mapfile -t COMPREPLY < <(compgen -W "$(_simdist_words "${before[1]}" "$last" "$word")" -- "$word")
    [[ ${COMPREPLY[0]} == *= ]] && compopt -o nospace
    # a reply stands for what follows the last "="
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


def completion(shell: str, group: Any) -> str:
    """Return the script for a shell.

    Args:
        group: typer's group of all commands.

    Raises:
        InputError: for a shell that has none.
    """
    glue = {"bash": BASH, "zsh": ZSH, "fish": ""}
    if shell not in glue:
        raise InputError(f"--completion: got {shell!r}; expected bash, zsh or fish")
    commands = {name: _options(command) for name, command in group.commands.items()}
    # what may follow an option; where that is no list of words, shells offer files
    keys = scenario_keys()
    values = {"--set": keys, "--over": keys, "--engine": ["inline", "stacked", "ray"]}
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
    """Write the branches of a shell's ``case``."""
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
    """Return what a command may be followed by, besides files."""
    return {
        "list": [KEYS, *LISTS, *dict(named())],
        "init": [*MESHES, DOCS, EXAMPLES],
        "plan": [name for name, _ in presets.items()],
    }


def scenario_keys() -> list[str]:
    """Return all keys of scenarios as ``KEY=``, and as ``KEY=NAME`` where one of several things is named."""
    found = [*_written("", keys_of(Scenario)), *_written("optimizer.auxiliary.", keys_of(OPTIMIZER.class_of("adamw")))]
    for _, places, kind in CHOSEN:
        for place in places.split("` or `"):
            for name, thing in kind.filled().items():
                found += [f"{place}.{kind.key}={name}", *_written(f"{place}.", keys_of(thing))]
    return sorted(set(found))


def _written(place: str, keys: Iterable[Key]) -> Iterator[str]:
    for key in keys:
        names = [name for name, _ in codecs.items()] if key.kind.startswith("codec") else [""]
        if not key.kind.startswith("section"):
            yield from (f"{place}{key.name}={name}" for name in names)
