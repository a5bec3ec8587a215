"""Changes existing files in many ways, creates new ones, and fails. The argument is the run folder.

Each writer gets the folder ``old/NAME``, which holds ``file`` and ``folder/file``.
"""

import io
import logging.handlers
import multiprocessing
import os
import shutil
import sqlite3
import subprocess
import sys
import tarfile
from pathlib import Path


def shell(command):
    return lambda file: subprocess.run(["sh", "-c", command], cwd=file.parent, check=True)


def save_text(file):
    import numpy as np

    np.savetxt(file, [1.0])
    assert np.loadtxt(file) == 1.0


def save_array(file):
    import numpy as np

    np.ones(2).tofile(file)


def map_array(file):
    import numpy as np

    np.memmap(file)[0] = 0


def save_safetensors(file):
    import numpy as np
    from safetensors.numpy import load_file, save_file

    save_file({"x": np.ones(2)}, file)
    assert load_file(file)["x"].sum() == 2


def save_parquet(file):
    import pyarrow.parquet as pq
    from pyarrow import table

    pq.write_table(table({"x": [1]}), str(file))
    assert len(pq.read_table(str(file))) == 1


def save_frame(file):
    import pandas as pd

    pd.DataFrame({"x": [1]}).to_parquet(file)
    assert len(pd.read_parquet(file)) == 1


def save_archive(file):
    import torch

    torch._C.PyTorchFileWriter(str(file)).write_end_of_file()


def insert_row(file):
    database = sqlite3.connect(file)
    database.execute("pragma journal_mode=wal")
    database.execute("insert into losses values (1)")
    database.commit()
    assert database.execute("select count(*) from losses").fetchone() == (1,)
    OPEN.append(database)


def rotate_log(file):
    handler = logging.handlers.RotatingFileHandler(file, backupCount=2)
    handler.doRollover()
    handler.close()
    assert file.with_name("file.1").read_text() == "real"


def write_through_link(file):
    os.link(file, file.with_name("link"))
    file.with_name("link").write_text("placeholder")


def write_in_folder(file):
    folder = os.open(file.parent, os.O_RDONLY)
    os.write(os.open("file", os.O_WRONLY, dir_fd=folder), b"placeholder")


def write_in_child(file):
    child = multiprocessing.get_context("fork").Process(target=file.write_text, args=["placeholder"])
    child.start()
    child.join()


def write_raw(file):
    try:
        io.FileIO(file, "w").close()
    except PermissionError as error:  # without an overlay
        assert error.filename == file


def replace_file(file):
    file.with_name("draft").write_text("placeholder")
    file.with_name("draft").replace(file)


OPEN = []
#: Safe with and without overlays.
WRITERS = {
    "write": lambda file: file.write_text("placeholder"),
    "absolute": lambda file: file.resolve().write_text("placeholder"),
    "append": lambda file: print("placeholder", file=open(file, "a"), flush=True),
    "truncate": lambda file: os.truncate(file, 1),
    "chmod": lambda file: file.chmod(0o700),
    "delete": Path.unlink,
    "delete_tree": lambda file: shutil.rmtree(file.with_name("folder")),
    "rename": lambda file: file.rename(file.with_name("renamed")),
    "rename_folder": lambda file: file.with_name("folder").rename(file.with_name("renamed")),
    "replace": replace_file,
    "link": write_through_link,
    "dir_fd": write_in_folder,
    "child": write_in_child,
    "raw": write_raw,
    "tarfile": lambda file: tarfile.open(file, "w").close(),
    "rotate": rotate_log,
    "savetxt": save_text,
    "tofile": save_array,
    "memmap": map_array,
    "safetensors": save_safetensors,
    "parquet": save_parquet,
    "pandas": save_frame,
    "sqlite": insert_row,
    "torch_archive": save_archive,
}
#: Safe only with overlays.
COMMANDS = {
    "redirection": shell("echo placeholder > file"),
    "rm": shell("rm -r file folder"),
    "mv": shell("mv file renamed && mv folder moved"),
    "sed": shell("sed -i.bak s/real/placeholder/ file"),
}


def save_weights():
    import safetensors.numpy
    import safetensors.torch
    import torch

    state = torch.nn.Linear(2, 3).state_dict()
    os.mkdir("new")
    Path("new/log").write_text("new")
    torch.save(state, "new/draft")
    os.replace("new/draft", "new/weights.pt")
    assert torch.load("new/weights.pt")["weight"].shape == (3, 2)
    safetensors.torch.save_file(state, "new/torch.safetensors")
    assert safetensors.torch.load_file("new/torch.safetensors")["weight"].shape == (3, 2)
    safetensors.numpy.save_file({name: x.numpy() for name, x in state.items()}, "new/numpy.safetensors")
    assert safetensors.numpy.load_file("new/numpy.safetensors")["weight"].shape == (3, 2)


def read_corpus():
    import numpy as np

    corpus = np.memmap("corpus")
    corpus[-1] = 1
    assert corpus.mode == "c"


if __name__ == "__main__":
    for name, write in (WRITERS | COMMANDS).items():
        write(Path("old", name, "file"))
    save_weights()
    read_corpus()
    Path(sys.argv[1], "from_script").write_text("new")
    sys.exit("the end")
