"""The hashes of a definition change with everything that it depends on, and with nothing else."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from types import ModuleType

import pytest

from simdist._src.runs.dependency_hash import hash_dependencies

IMPORTS = """
import argparse, collections, dataclasses, enum, functools, io, logging, pathlib, random, re, threading, types
import numpy as np, pydantic, torch
from torch import nn
from simdist.codecs import Codec
"""
READS = "\ndef f(): return X"

#: Programs in which ``f`` depends on the number ``@``.
DEPENDENT = {
    "constant": "def f(): return @",
    "global": "X = @" + READS,
    "tensor": "X = torch.zeros(5000); X[2500] = @" + READS,
    "strided tensor": "X = torch.tensor([[0, @]], dtype=torch.bfloat16)[:, 1]" + READS,
    "tensor shape": "X = torch.zeros(4).reshape(@, -1)" + READS,
    "sparse tensor": "X = (torch.eye(2) * @).to_sparse()" + READS,
    "array": "X = np.zeros(5000); X[2500] = @" + READS,
    "array of objects": "X = np.array([None, @])" + READS,
    "numpy scalar": "X = np.float32(@)" + READS,
    "containers": "X = [{1: ({'a', @},)}]" + READS,
    "set of strings": "X = {'a', 'b', 'c', 'd@'}" + READS,
    "order": "X = dict.fromkeys(['a', 'b'][::3 - 2 * @])" + READS,
    "defaultdict": "X = collections.defaultdict(int, a=@)" + READS,
    "deque": "X = collections.deque([@])" + READS,
    "read-only dict": "X = types.MappingProxyType({'a': @})" + READS,
    "named tuple": "X = collections.namedtuple('T', 'a')(@)" + READS,
    "cycle": "X = {'a': [@]}; X['b'] = X; X['a'].append(X)" + READS,
    "path": "X = pathlib.Path('a@')" + READS,
    "pattern": "X = re.compile('a@')" + READS,
    "dtype": "X = [None, torch.half, torch.float][@]" + READS,
    "enum": "class E(enum.Enum): A = 1; B = 2\nX = E(@)" + READS,
    "generator": "X = torch.Generator().manual_seed(@)" + READS,
    "numpy generator": "X = np.random.default_rng(@)" + READS,
    "module": "torch.manual_seed(@); X = nn.Sequential(nn.Linear(2, 2))" + READS,
    "module setting": "X = nn.Dropout(0.@); X.lock = threading.Lock()" + READS,
    "dataset": "X = torch.utils.data.TensorDataset(torch.ones(2) * @)" + READS,
    "data frame": "import pandas; X = pandas.DataFrame({'a': [@], 'b': ['x']})" + READS,
    "library function": "X = [None, torch.floor, torch.round][@]" + READS,
    "library class": "X = [None, nn.ReLU, nn.Tanh][@]" + READS,
    "item": "X = {'a': @}\ndef f(): return X['a']",
    "missing item": "X = {'a@': 0}\ndef f(): return X.get('a1')",
    "computed item": "X = {'a': 0, 'ab': @}\ndef f(b): return X['a' + b]",
    "attribute": "X = argparse.Namespace(a=@)\ndef f(): return X.a",
    "dataclass": "@@dataclasses.dataclass\nclass C: a: int = @\ndef f(): return C()",
    "slots": "class C: __slots__ = ('a',)\nX = C(); X.a = @" + READS,
    "instance method": "class C:\n def g(self): return self.a\nX = C(); X.a = @\ndef f(): return X.g()",
    "bound method": "X = {'a': @}.get" + READS,
    "helper": "X = @\ndef h(): return X\ndef g(): return h(), g()\ndef f(): return g()",
    "helper class": "class C:\n def g(self): return @\ndef f(): return C().g()",
    "base class": "class B:\n def g(self): return @\nclass f(B): pass",
    "class attribute": "class f: pass\nf.a = @",
    "class as namespace": "class C: a = @\ndef f(): return C.a",
    "class method": "class C:\n a = @\n @@classmethod\n def g(cls): return cls.a\ndef f(): return C.g()",
    "static method": "class f:\n @@staticmethod\n def g(): return @",
    "property": "class f:\n @@property\n def g(self): return @",
    "cached property": "class f:\n @@functools.cached_property\n def g(self): return @",
    "field default": "X = @\nclass f(Codec): levels: int = X",
    "private field": "class f(Codec): _levels: int = @",
    "field factory": "class f(Codec): levels: int = pydantic.Field(default_factory=lambda: @)",
    "default": "X = @\ndef f(a, b=X): return b",
    "keyword default": "def f(*, b=@): return b",
    "function attribute": "def f(): return f.a\nf.a = @",
    "closure": "def make(a): return lambda: a\nX = [make(0), make(@)]" + READS,
    "order of functions": "X = [lambda: 1, lambda: 2][::3 - 2 * @]" + READS,
    "partial": "X = functools.partial(lambda a: a, @)" + READS,
    "cached function": "@@functools.cache\ndef X(): return @" + READS,
    "decorated function": "@@torch.no_grad()\ndef f(): return @",
    "nested function": "X = @\ndef f():\n def g(): return [X for _ in 'a']\n return g",
    "nested class": "X = @\ndef f():\n class C: a = X\n return C",
    "coroutine": "X = @\nasync def f(): return X",
    "user module": "m = types.ModuleType('m'); m.__file__ = '/m.py'; exec('X = @\\ndef g(): return X', vars(m))\n"
    "def f(): return m.g()",
}

#: Programs in which it does not.
INDEPENDENT = {
    "other global": "X = 0; Y = @" + READS,
    "other function": "def g(): return @\ndef f(): return 0",
    "docstring": "class f:\n '@'\n def g(self):\n  '@'\n  class C: '@'\n  return 0  # @",
    "other item": "X = {'a': 0, 'b': @}\ndef f(): return X['a']",
    "other attribute": "X = argparse.Namespace(a=0, seeds=@)\ndef f(): return X.a",
    "attribute with the name of a global": "round = @\ndef f(x): return x.round()",
    "cache": "@@functools.cache\ndef X(a): return a\nX(@)" + READS,
    "gradient": "X = torch.zeros(1, requires_grad=True); X.grad = torch.ones(1) * @" + READS,
    "global generator": "random.seed(@); X = random.random" + READS,
    "logger": "X = logging.getLogger('a@')" + READS,
    "progress bar": "import sys, tqdm; X = tqdm.tqdm(total=@, file=sys.__stderr__, delay=1e9)" + READS,
}


def expand(program, number):
    return IMPORTS + "@".join(part.replace("@", str(number)) for part in program.split("@@"))


@pytest.fixture
def hash_program(monkeypatch):
    def run(text):
        main = ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", main)
        exec(compile(text, f"<cell {id(main)}>", "exec", dont_inherit=True), vars(main))
        return hash_dependencies(main, "f")

    return run


@pytest.mark.parametrize("name", [*DEPENDENT, *INDEPENDENT])
def test_hashes_change_exactly_if_a_dependency_does(name, hash_program):
    program = {**DEPENDENT, **INDEPENDENT}[name]
    first = hash_program(expand(program, 1))
    assert hash_program("\n\n" + expand(program, 1)) == first
    assert (hash_program(expand(program, 2)) != first) == (name in DEPENDENT)


def test_layout_does_not_count(hash_program):
    dense = "def f(x):\n if x: return max(x, 1)\n return 0"
    assert hash_program(dense) == hash_program("def f(x):\n pass\n if x:\n  return max(\n x,\n 1)\n\n return 0")


def test_hashes_are_named_as_in_the_code(hash_program):
    hashes = hash_program(IMPORTS + "A = {'b': 1}; T = torch.ones(1)\nclass f:\n def g(self, c=2): return A['b'], T")
    kinds = {name: digest.partition(":")[0] for name, digest in hashes.items()}
    assert kinds == {"f": "code", "f.g": "code", "f.g.c": "value", "A['b']": "value", "T": "state"}


PROCESS = """
import json, sys
from simdist._src.runs.dependency_hash import hash_dependencies
for text in json.load(sys.stdin):
    main = sys.modules["__main__"] = type(sys)("__main__")
    exec(text, vars(main))
    print(json.dumps(hash_dependencies(main, "f")))
"""


@pytest.mark.slow
def test_another_process_computes_the_same_hashes(hash_program):
    texts = [expand(program, 1) for program in (*DEPENDENT.values(), *INDEPENDENT.values())]
    environment = {**os.environ, "PYTHONHASHSEED": "7"}
    command = [sys.executable, "-c", PROCESS]
    done = subprocess.run(command, input=json.dumps(texts), env=environment, capture_output=True, text=True, check=True)
    assert list(map(json.loads, done.stdout.splitlines())) == list(map(hash_program, texts))
