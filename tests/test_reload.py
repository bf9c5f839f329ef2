"""The package can be reloaded, as notebooks do."""

import subprocess
import sys

SCRIPT = """
import importlib
import sys

import moe_fragment

importlib.reload(moe_fragment)
assert sys.meta_path[0].find_spec("transformers.integrations.moe", []) is None
"""


def test_import_hooks_do_not_recurse_after_a_reload():
    subprocess.run([sys.executable, "-c", SCRIPT], check=True)
