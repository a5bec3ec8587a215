"""Leaves everything to the interpreter's exit. With ``wait`` or ``raise``, it does that after six steps."""

import atexit
import ctypes
import gzip
import os
import pickle
import sys
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
(folder := Path(sys.argv[1], os.environ["RANK"])).mkdir(parents=True)


class Finalized:
    def __init__(self):
        self.file, self.write = os.open(folder / "finalizer", os.O_CREAT | os.O_WRONLY), os.write
        self.cycle = self

    def __del__(self):
        self.write(self.file, b"kept")


def write_late():
    threading.main_thread().join()
    (folder / "thread").write_text("kept")


@atexit.register
def save():
    pickle.dumps(Finalized)  # looks the class up in __main__
    (folder / "atexit").write_text("kept")


finalized, text, packed = Finalized(), open(folder / "text", "w"), gzip.open(folder / "packed.gz", "wt")  # noqa: SIM115
text.write("kept")
packed.write("kept")
libc = ctypes.CDLL(None)
libc.fopen.restype = ctypes.c_void_p
libc.fputs(b"kept", ctypes.c_void_p(libc.fopen(bytes(folder / "stdio"), b"w")))
threading.Thread(target=write_late).start()

optimizer = torch.optim.SGD([torch.ones(1, requires_grad=True)], lr=0.1)
for step in range(6):
    dist.all_reduce(values := torch.ones(10**step * 9))
    assert (values == dist.get_world_size()).all()
    optimizer.step()
if "raise" in sys.argv:
    raise ValueError
if "wait" in sys.argv:
    time.sleep(600)
