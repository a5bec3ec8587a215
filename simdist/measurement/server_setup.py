"""The first import of the server that forks the local ranks, which makes it end with the command.

``multiprocessing`` has no other way to run code in that server, which would otherwise live as long as any rank.
"""

import sys

from simdist.machine.parent_death import die_with_parent

if "multiprocessing.forkserver import main" in " ".join(sys.orig_argv):  # not when a tool imports all modules
    die_with_parent()
